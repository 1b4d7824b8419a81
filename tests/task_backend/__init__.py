"""Tests of the backend for ``django.tasks``."""
