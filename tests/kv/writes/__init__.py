"""Tests of ``django_keyspace/kv/writes/``."""
