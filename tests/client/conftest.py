"""Clients are tested on the caches of the backend's tests and on the nodes of the node's tests."""

from tests.backend.conftest import cache, lasting_node, location  # noqa: F401
from tests.node.conftest import engine, node, raw, shared_node  # noqa: F401
