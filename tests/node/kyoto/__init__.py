"""Tests of the ports for Kyoto Tycoon and Tokyo Tyrant."""
