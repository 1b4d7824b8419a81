"""Serves the protocols of Kyoto Tycoon and Tokyo Tyrant. Only ``connection.py`` and ``listening.py`` do I/O."""
