"""Tests of the benchmarks' statistics, and smoke runs. No test asserts a time."""
