"""Tests of how nodes find, join and trust each other."""
