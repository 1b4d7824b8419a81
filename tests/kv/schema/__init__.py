"""Tests of ``django_keyspace/kv/schema/``."""
