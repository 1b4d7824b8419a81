"""Tests of the cache backend that do not depend on the engine."""
