"""Restarts a node under a running site, as a deploy does."""
