"""Tests of the operators' tools, mostly through their commands."""
