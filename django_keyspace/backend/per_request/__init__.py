"""Follows Django's requests."""
