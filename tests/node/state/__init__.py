"""Tests of a node's state machine and snapshots."""
