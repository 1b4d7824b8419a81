"""Expands a write into several operations where the store cannot decide alone."""
