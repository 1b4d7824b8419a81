"""Tests of how queries are planned and answered."""
