"""Moves data between stores and files: backup, restore, copy and load."""
