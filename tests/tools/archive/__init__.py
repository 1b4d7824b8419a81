"""Tests of continuous backups."""
