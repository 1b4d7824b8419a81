"""Tests of checkpoints, and of recovery from a power cut."""
