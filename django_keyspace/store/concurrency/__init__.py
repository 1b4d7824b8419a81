"""Coordinates the threads and processes that share a store."""
