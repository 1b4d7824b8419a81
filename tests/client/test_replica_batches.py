"""Which batches of a coroutine a local replica may answer."""

import asyncio

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.testing import RunningNode
from tests.client.test_single_node_replica import Site, alone, await_beside, replica, site  # noqa: F401 - fixtures

pytestmark = pytest.mark.node


def test_a_short_batch_of_writes_is_not_tried_on_the_replica(alone: RunningNode, site: Site) -> None:  # noqa: F811
    cache: KeyspaceCache = site(alone, consistency="session")
    await_beside(cache)
    fallbacks = replica(cache).fallbacks

    async def write() -> None:
        async with cache.batch() as batch:
            batch.set("city", "Rome")
        await cache.ainvalidate_tags("prices")

    asyncio.run(write())
    assert replica(cache).fallbacks == fallbacks
    assert cache.get("city") == "Rome"
