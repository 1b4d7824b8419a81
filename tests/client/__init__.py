"""Tests of the client of nodes and clusters."""
