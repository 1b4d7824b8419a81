"""Calls and links while a name server hangs. A lookup ends only when the test lets it."""

import asyncio
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from django_keyspace._platform import steady_s
from django_keyspace.client.remote import RemoteEngine
from django_keyspace.exceptions import DeadlineExceeded, NoConnection
from django_keyspace.node.cluster import connect
from django_keyspace.node.process import node_environment
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.node.settings.reachability import warn_about_loopback
from django_keyspace.protocol import name_lookup
from django_keyspace.protocol.addresses import Endpoint
from tests.support.cleanup import our_threads
from tests.support.waiting import WAIT_S, await_condition


class NameServer:
    def __init__(self) -> None:
        self.addresses: dict[str, list[str]] = {}
        self.hanging: list[str] = []
        self.released = threading.Event()
        self._real = socket.getaddrinfo

    def __call__(self, host: str, *arguments: Any, **options: Any) -> Any:
        if not host.endswith(".test"):
            return self._real(host, *arguments, **options)
        if host not in self.addresses:
            self.hanging.append(host)
            self.released.wait(WAIT_S)
            self.hanging.remove(host)
        if not self.addresses.get(host):
            raise socket.gaierror(socket.EAI_NONAME, "unknown name")
        return [row for address in self.addresses[host] for row in self._real(address, *arguments, **options)]

    def release(self) -> None:
        self.released.set()
        await_condition(lambda: "keyspace-lookup" not in our_threads(set()))
        self.released.clear()


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    monkeypatch.setattr(socket, "getaddrinfo", server := NameServer())
    monkeypatch.setattr(name_lookup, "_names", {})
    monkeypatch.setattr(name_lookup, "REPEAT_S", 0.02)
    monkeypatch.setattr(name_lookup, "SLOW_S", 0.01)
    yield server
    server.release()


def look_up(host: str, timeout_s: float = WAIT_S) -> list[str]:
    return name_lookup.look_up(host, steady_s() + timeout_s)


def give_up_on(host: str, names: NameServer, lookups: int = 1) -> None:
    while True:
        is_last = len(names.hanging) >= lookups
        with pytest.raises(TimeoutError):
            look_up(host, 0.02)
        if is_last:
            return


@pytest.mark.parametrize("is_async", [False, True])
def test_a_call_ends_before_its_lookup(names: NameServer, is_async: bool) -> None:
    engine = RemoteEngine([Endpoint("gone.test", 1)], timeout_ms=300)
    with pytest.raises(DeadlineExceeded, match="name server has not answered for gone"):
        asyncio.run(engine.aexecute("status")) if is_async else engine.execute("status")
    await_condition(lambda: names.hanging)


def test_a_node_stops_before_its_lookup(names: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connect, "DIAL_TIMEOUT_S", 0.05)
    with pytest.raises(NoConnection, match="name server"):
        asyncio.run(connect.connect(None, "gone.test:1", None))
    await_condition(lambda: names.hanging)


@pytest.mark.filterwarnings("ignore:.*multi-threaded")
def test_a_dead_name_blocks_neither_other_names_nor_a_forked_child(names: NameServer) -> None:
    for _ in range(5):
        give_up_on("gone.test", names, name_lookup.THREADS_PER_NAME)
    assert len(names.hanging) <= name_lookup.THREADS_PER_NAME + 1
    names.addresses = {"well.test": ["127.0.0.1"], "gone.test": ["127.0.0.2"]}
    assert look_up("well.test") == ["127.0.0.1"]
    if sys.platform == "linux":
        if not (child := os.fork()):
            try:
                os._exit(look_up("gone.test") != ["127.0.0.2"])
            finally:
                os._exit(1)
        assert os.waitpid(child, 0) == (child, 0)


def test_a_name_that_returns_is_found_while_a_lookup_hangs(names: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_lookup, "THREADS_PER_NAME", 100)
    give_up_on("node.test", names)
    names.addresses["node.test"] = ["127.0.0.2"]
    assert look_up("node.test") == ["127.0.0.2"] and names.hanging


def test_only_a_slow_answer_stands_in_for_a_lookup(names: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_lookup, "REPEAT_S", WAIT_S)
    give_up_on("node.test", names)
    names.addresses["node.test"] = ["127.0.0.2"]
    names.release()
    names.addresses.clear()
    assert look_up("node.test") == asyncio.run(name_lookup.alook_up("node.test")) == ["127.0.0.2"]
    monkeypatch.setattr(name_lookup, "SLOW_S", WAIT_S)
    names.addresses["node.test"] = ["127.0.0.3"]
    names.release()
    assert look_up("node.test") == ["127.0.0.3"]
    names.addresses.clear()
    give_up_on("node.test", names)


def test_a_slow_answer_expires(names: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_lookup, "REPEAT_S", WAIT_S)
    monkeypatch.setattr(name_lookup, "SLOW_ANSWER_KEPT_S", 0)
    give_up_on("node.test", names)
    names.addresses["node.test"] = ["127.0.0.2"]
    names.release()
    names.addresses.clear()
    give_up_on("node.test", names)


async def test_each_address_of_a_name_is_tried(names: NameServer) -> None:
    class Closing(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            transport.close()

    names.addresses["node.test"] = ["::1", "127.0.0.1"]
    with socket.create_server(("127.0.0.1", 0)) as server:
        _, port = server.getsockname()
        name_lookup.connect_socket("node.test", port, steady_s() + WAIT_S).close()
        await name_lookup.connect_protocol(Closing, "node.test", port, None)


@pytest.mark.slow
@pytest.mark.skipif(find_spec("gevent") is None, reason="gevent is not installed")
def test_greenlets_share_a_hanging_lookup() -> None:
    program = """
import _socket, time
def hang(host, *arguments, real=_socket.getaddrinfo, sleep=time.sleep):
    return sleep(600) if host == "gone.test" else real(host, *arguments)
_socket.getaddrinfo = hang
import gevent.monkey
gevent.monkey.patch_all()
from django_keyspace.protocol.name_lookup import look_up, steady_s
calls = gevent.joinall([gevent.spawn(look_up, "gone.test", steady_s() + 0.1) for _ in range(30)])
assert all(isinstance(call.exception, TimeoutError) for call in calls)
assert look_up("localhost", steady_s() + 60)
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=WAIT_S)


@pytest.mark.slow
@pytest.mark.skipif(find_spec("gevent") is None, reason="gevent is not installed")
def test_lookups_leak_nothing_if_gevent_has_left_threads_unpatched() -> None:
    program = """
import gevent.monkey, os
gevent.monkey.patch_all(thread=False, select=False)
from django_keyspace.protocol.name_lookup import look_up, steady_s
before = len(os.listdir("/dev/fd"))
for _ in range(20):
    assert look_up("localhost", steady_s() + 60)
assert len(os.listdir("/dev/fd")) < before + 10
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=WAIT_S)


@pytest.mark.parametrize(
    ("host", "peer", "warns"),
    [
        ("own.test", "far.test", True),
        ("own.test", "unknown.test", True),
        ("own.test", "own.test", False),
        ("127.0.0.1", "far.test", False),
    ],
)
def test_a_name_on_loopback_gets_a_warning(
    names: NameServer, host: str, peer: str, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    names.addresses = {"own.test": ["127.0.0.1"], "far.test": ["192.0.2.1"], "unknown.test": []}
    config = NodeConfig("n1", host, 7080, "data", secret=b"s" * 16, peers=(("n2", f"{peer}:7081"),))
    with socket.create_server(("127.0.0.1", 0)) as listening:
        warn_about_loopback(config, listening)
    assert ("--advertise own.test" in caplog.text) == bool(caplog.text) == warns


def test_a_name_off_loopback_gets_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    config = NodeConfig("n1", "own.test", 7080, "data", secret=b"s" * 16)
    warn_about_loopback(config, Mock(getsockname=lambda: ("192.0.2.1", 7080)))
    assert not caplog.text


@pytest.mark.slow
@pytest.mark.node
def test_a_starting_node_warns_about_loopback(tmp_path: Path) -> None:
    # To the node, 127.1 is a name. The resolver expands it without a name server.
    flags = ["--id=n1", f"--data={tmp_path}", "--listen=127.1:0", "--attended"]
    command = [sys.executable, "-m", "django_keyspace.node", *flags]
    environment = node_environment() | {"KEYSPACE_SECRET": "s" * 16}
    node = subprocess.run(
        command, env=environment, input="", capture_output=True, text=True, timeout=WAIT_S, check=True
    )
    assert "Other hosts cannot reach this node" in node.stderr
