"""A pipeline of slow reads does not keep the event loop from heartbeats and other clients."""

import asyncio
from itertools import count
from typing import Any

import pytest

from django_keyspace.node.redis.connection import redis_factory
from django_keyspace.node.server import base_connection
from tests.node.server.fakes import Setting
from tests.node.server.fakes import setting as setting
from tests.support.waiting import until

READS = 20


@pytest.mark.parametrize("reads_wait", [False, True], ids=["at once", "after a barrier"])
@pytest.mark.parametrize("port", ["native", "redis"])
async def test_the_loop_runs_between_slow_reads(
    setting: Setting, monkeypatch: pytest.MonkeyPatch, port: str, reads_wait: bool
) -> None:
    loop, events = asyncio.get_running_loop(), []

    def read(*call: Any) -> int:
        events.append("read")
        loop.call_soon(events.append, "loop")
        return 1

    async def pipeline() -> None:
        if port == "native":
            calls = [setting.engine.aexecute("length", 0, b"key") for _ in range(READS)]
            assert await asyncio.gather(*calls) == [1] * READS
            return
        async with await loop.create_server(redis_factory(setting.server, loop), "127.0.0.1", 0) as listener:
            reader, writer = await asyncio.open_connection(*listener.sockets[0].getsockname())
            writer.write(b"SCARD key\r\n" * READS)
            assert await reader.readexactly(4 * READS) == b":1\r\n" * READS
            writer.close()
            await writer.wait_closed()

    monkeypatch.setattr(setting.store, "read", read)
    setting.log.reads_wait = reads_wait
    # Each request seems to take longer than a turn.
    monkeypatch.setattr(base_connection, "perf_counter", count(10**9).__next__)
    task = asyncio.create_task(pipeline())
    if reads_wait:
        await until(lambda: len(setting.log.barriers) == READS)
        for number in range(READS):
            setting.log.let_read(number, setting.store)
    await asyncio.wait_for(task, 10)
    assert events == ["read", "loop"] * READS
