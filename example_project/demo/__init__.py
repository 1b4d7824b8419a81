"""Runs and checks the example site, and reports on its store. It uses internal APIs, so don't copy it."""
