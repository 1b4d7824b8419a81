"""Tests of the writes that take several operations."""
