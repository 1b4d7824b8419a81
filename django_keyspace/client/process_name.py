"""Moved to ``protocol/process_name.py``."""

from django_keyspace.protocol.process_name import process_name as process_name
