"""Reads and changes the records of a store: by key, by signature, or by whether they are evictable."""
