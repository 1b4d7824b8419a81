"""Serves Redis clients. The commands are in ``store/redis/``."""
