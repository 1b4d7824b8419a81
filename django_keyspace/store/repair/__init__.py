"""Checks a data file when it is opened, and compacts, converts or salvages it."""
