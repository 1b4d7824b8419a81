"""Serves Redis clients. The commands are in ``dialects/redis/``."""
