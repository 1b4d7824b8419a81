"""Tests of ``kv.atomic()``."""
