"""Tests of hashes, sets, sorted sets and lists."""
