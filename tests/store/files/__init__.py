"""Tests of a store's files: ownership, syncs and failures."""
