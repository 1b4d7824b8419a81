"""Calls count real seconds while a test has frozen the clock."""

import asyncio
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import DeadlineExceeded, NoConnection, NoLeader
from django_keyspace.testing import RunningNode, running_cluster, running_node

freeze_time = pytest.importorskip("freezegun").freeze_time
pytestmark = [
    pytest.mark.slow,
    pytest.mark.node,
    pytest.mark.skipif(sys.platform == "win32", reason="Windows has neither clusters nor SIGSTOP"),
]


@pytest.fixture(params=["node", "cluster"])
def nodes(request: pytest.FixtureRequest) -> Iterator[list[RunningNode]]:
    with running_node() if request.param == "node" else running_cluster(2) as running:
        yield [running] if request.param == "node" else list(running.nodes.values())


@pytest.mark.parametrize("trouble", ["SIGSTOP", "SIGKILL"])
def test_calls_time_out(nodes: list[RunningNode], trouble: str) -> None:
    location = f"keyspace://{','.join(node.address for node in nodes)}/0"
    patient, cache = (KeyspaceCache(location, {"OPTIONS": {"timeout_ms": ms}}) for ms in (60_000, 200))
    errors = (NoConnection, NoLeader, DeadlineExceeded)
    patient.set("visits", 1)
    with freeze_time("2040-01-01"), asyncio.Runner() as runner:
        assert runner.run(patient.aincr("visits")) == 2
        with suppress(*errors):
            runner.run(cache.aget("visits"))
        try:
            for node in nodes:
                node.send_signal(signal.Signals[trouble])
                os.waitpid(node.pid, os.WUNTRACED)
            for run in (runner.run, asyncio.run):  # with a connection, and without
                with pytest.raises(errors):
                    run(cache.aget("visits"))
            with pytest.raises(errors):
                cache.get("visits")
        finally:
            for node in nodes:
                node.kill()
