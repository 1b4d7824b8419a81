"""What the cache does while its store is down, and afterwards. docs/internals/backend.md numbers the rules."""
