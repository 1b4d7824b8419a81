"""Decides how long records stay: expiry, clearing and eviction."""
