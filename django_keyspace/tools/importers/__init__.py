"""Reads other servers for ``keyspace_import``."""
