"""Tests of what the cache does during and after an outage."""
