"""Lua scripts: their API, their sandbox and their writes."""
