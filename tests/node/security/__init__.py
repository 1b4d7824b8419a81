"""Tests of a node's credentials and its audit log."""
