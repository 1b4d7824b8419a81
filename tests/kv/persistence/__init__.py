"""Tests of how objects and their indexes are stored, changed and repaired."""
