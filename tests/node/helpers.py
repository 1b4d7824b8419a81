"""Writes and reads records through an engine."""

from django_keyspace.client.remote import RemoteEngine


def value(payload: bytes) -> tuple[int, int, bytes]:
    return (1, 0, payload)


def put(engine: RemoteEngine, key: bytes, payload: bytes = b"v") -> None:
    assert engine.execute("set", 0, key, value(payload), None, "always") is True
