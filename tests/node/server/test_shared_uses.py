"""A follower reports its reads to the leader."""

import asyncio
from pathlib import Path
from typing import Any

from django_keyspace.exceptions import NoConnection
from django_keyspace.node.server.shared_uses import SharedUses
from django_keyspace.store import open_store
from tests.store.helpers import MIB, got, put, small_options


class Follower:
    """A node that another one leads, and what it sends there."""

    leads = False
    leader: str | None = "n1"

    def __init__(self) -> None:
        self.sent: list[tuple[str, Any]] = []
        self.answer: Any = None

    def members(self) -> dict[str, Any]:
        return {"leader": self.leader, "nodes": [{"name": "n1", "address": "127.0.0.1:7080"}]}

    def log_time_ms(self) -> int:
        return 0

    def forward(self, address: str, call: Any, take: Any) -> None:
        self.sent.append((address, call))
        take([self.answer])


async def told(node: Follower, uses: SharedUses) -> list[tuple[str, Any]]:
    """What a node sends within some turns."""
    node.sent = []
    uses.start()
    await asyncio.sleep(0.05)
    uses.stop()
    return node.sent


def test_follower_reports_its_reads_to_the_leader(store_folder: Path) -> None:
    store = open_store(store_folder, small_options(max_bytes=MIB))
    for number in range(100):
        put(store, b"page%d" % number, b"x" * 2_000)
    node = Follower()

    async def main() -> None:
        uses = SharedUses(node, lambda: store, node, interval_s=0.001)  # type: ignore[arg-type]
        assert await told(node, uses) == [], "nothing was read"
        assert got(store, b"page1") is not None
        assert sorted((address, call[:3]) for address, call in await told(node, uses)) == [
            ("127.0.0.1:7080", ("node_uses", 12, 0)),
            ("127.0.0.1:7080", ("node_uses", 4_096, 0)),
        ], "the marks and the scores, once each"
        got(store, b"page1")
        node.leader = None
        assert await told(node, uses) == [], "nobody leads"
        node.leader, node.leads = "n1", True
        assert await told(node, uses) == [], "it leads itself"
        node.leads, node.answer = False, NoConnection("gone")
        assert len(await told(node, uses)) == 2
        got(store, b"page1")
        assert len(await told(node, uses)) == 2, "an error that passes ends nothing"

    asyncio.run(main())
