"""Tests of a node's event loop."""
