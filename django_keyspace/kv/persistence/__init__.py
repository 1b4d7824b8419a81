"""Stores objects: their keys, records and index entries, and the repair of these."""
