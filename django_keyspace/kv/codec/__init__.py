"""Turns records into data and objects, and back. Nothing here does I/O."""
