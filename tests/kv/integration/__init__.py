"""Tests of ``django_keyspace/kv/integration/``."""
