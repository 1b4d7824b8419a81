"""Tests of the table of operations and its checks."""
