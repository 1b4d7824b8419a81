"""Clients are tested on the caches of the backend's tests and on the nodes of the node's tests."""

from typing import Any

import pytest

from tests.backend.conftest import cache, lasting_node, location  # noqa: F401
from tests.client.loops import LOOPS
from tests.node.conftest import engine, node, raw, shared_node  # noqa: F401


@pytest.hookimpl(optionalhook=True)
def pytest_asyncio_loop_factories() -> dict[str, Any]:
    """Run each async test on every kind of event loop."""
    return LOOPS
