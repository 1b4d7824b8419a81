"""Tests of the consistency level ``request``."""
