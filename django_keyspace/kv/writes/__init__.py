"""Saves, updates and deletes objects, with their index entries, signals and tags."""
