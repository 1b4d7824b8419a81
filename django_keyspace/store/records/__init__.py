"""The stored form of keys, records and tags, and walks over the keys."""
