"""Decides how long records stay: expiry, size limits and eviction."""
