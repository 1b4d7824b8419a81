"""Tests of a node's connections, security and status pages."""
