"""Tests of backups, restores and copies."""
