"""Checks what callers pass to the cache, and converts it: keys, timeouts and patterns."""
