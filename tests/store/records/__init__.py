"""Tests of the stored form of keys and records."""
