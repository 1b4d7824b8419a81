"""Tests of the pairs of sync and async methods."""
