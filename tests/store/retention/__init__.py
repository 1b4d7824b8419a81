"""Tests of expiry, clearing and eviction."""
