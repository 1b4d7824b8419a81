"""Measures how full a store is, and chooses what it evicts."""
