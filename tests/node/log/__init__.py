"""Tests of what every kind of log shares."""
