"""Tests of threads and processes that share a store."""
