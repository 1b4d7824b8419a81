"""Tests of ``django_keyspace/kv/reads/``."""
