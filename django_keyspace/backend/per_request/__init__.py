"""Follows Django's requests, and provides the consistency level ``request``."""
