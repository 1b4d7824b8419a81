"""The kinds of store, which run operations in transactions, and their upkeep."""
