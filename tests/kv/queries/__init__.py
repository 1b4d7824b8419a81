"""Tests of what expressions and lookups mean."""
