"""Tests of ``django_keyspace/kv/upkeep/``."""
