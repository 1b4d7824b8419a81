"""The replicated peer of django-redis really waits for two disks, and is left out where Redis cannot do that."""

import argparse
import os
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks import peers
from benchmarks.measures import WrongAnswer
from benchmarks.servers import Workspace

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks run on Linux")
django_redis = pytest.importorskip("django_redis.cache")


@pytest.mark.parametrize(
    ("banner", "reason"),
    [
        (None, "the program redis-server is not installed"),
        ("Redis server v=7.0.15 sha=00000000:0", "redis-server 7.0 has no WAITAOF"),
        ("Redis server v=7.2.0 sha=00000000:0", None),
        ("Redis server v=10.0.1 sha=00000000:0", None),
    ],
)
def test_the_peer_needs_waitaof(
    banner: str | None,
    reason: str | None,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    if banner:
        program = tmp_path / "redis-server"
        program.write_text(f"#!/bin/sh\necho '{banner}'\n")
        program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    chosen = peers.chosen(argparse.ArgumentParser(), "folder,redis-synced")
    if reason:
        assert chosen == ["folder"]
        assert f"redis-synced is left out: {reason}" in capsys.readouterr().err
    else:
        assert chosen == ["folder", "redis-synced"]


def freeze(pid: int, stack: ExitStack) -> None:
    os.kill(pid, signal.SIGSTOP)
    stack.callback(os.kill, pid, signal.SIGCONT)
    os.waitpid(pid, os.WUNTRACED)


@pytest.mark.slow
def test_a_write_waits_for_one_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    if reason := peers.missing("redis-synced"):
        pytest.skip(reason)
    with Workspace() as workspace, peers.running(["redis-synced"], workspace) as running, ExitStack() as stack:
        peer = running["redis-synced"]
        cache = django_redis.RedisCache(peer.settings["LOCATION"], peer.settings)
        stack.callback(cache.client.get_client().connection_pool.disconnect)
        _, first_replica, second_replica = peer.pids

        freeze(first_replica, stack)
        cache.set_many({"count": 1, "name": "ada"})
        assert cache.incr("count") == 2

        freeze(second_replica, stack)
        monkeypatch.setattr("benchmarks.synced_redis.SYNC_TIMEOUT_MS", 50)
        assert cache.get_many(["count", "name"]) == {"count": 2, "name": "ada"}
        for write in (lambda: cache.set("a", 1), lambda: cache.set_many({"a": 1}), lambda: cache.incr("count")):
            with pytest.raises(WrongAnswer, match="two disks"):
                write()
