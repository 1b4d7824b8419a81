"""Tests of how the cache follows Django's requests."""
