"""Tests of compatibility with django-redis."""
