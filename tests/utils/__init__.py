"""Tests of ``_utils/``."""
