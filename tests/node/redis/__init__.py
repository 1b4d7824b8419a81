"""Tests of the port for Redis' clients."""
