"""Reads the site's settings: the entries of ``CACHES``, their options, and the Lua scripts."""
