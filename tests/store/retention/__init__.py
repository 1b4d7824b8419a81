"""Tests of expiry, size limits and eviction."""
