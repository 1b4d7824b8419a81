"""Tests of the tools that list and change records."""
