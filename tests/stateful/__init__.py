"""Drives the public cache API against a reference model, with random options, call forms and events."""
