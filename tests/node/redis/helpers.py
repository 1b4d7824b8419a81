"""Finds a node's Redis port."""

from django_keyspace.testing import RunningNode


def address_of(node: RunningNode) -> tuple[str, int]:
    host, port = node.facts["redis"].partition("://")[2].partition("/")[0].split(":")
    return host, int(port)
