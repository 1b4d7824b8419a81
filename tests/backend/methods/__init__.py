"""Tests of the cache's groups of methods, and of tools that wrap them."""
