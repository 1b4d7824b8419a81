"""Tests of a store's files: ownership, failures, checkpoints and recovery."""
