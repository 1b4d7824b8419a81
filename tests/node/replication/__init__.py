"""Tests of the replicated log, in virtual time."""
