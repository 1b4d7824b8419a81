"""Tests of a store's statistics."""
