"""Tests of an alias's settings."""
