"""The cache's methods for hashes, sets, sorted sets and lists."""
