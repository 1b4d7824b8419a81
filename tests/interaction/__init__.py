"""Scripted consensus scenarios: text files with commands and their output. See :mod:`.language`."""
