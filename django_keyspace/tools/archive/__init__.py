"""Continuous backups: follows a store into an archive, and restores any point of it. See docs/internals/archive.md."""
