"""Tests of the kinds of store, and of their upkeep."""
