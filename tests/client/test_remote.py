"""The client against real nodes: outages, deadlines, threads, forks and event loops."""

import asyncio
import contextlib
import contextvars
import gc
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from asgiref.sync import async_to_sync

from django_keyspace.client.errors import no_connection
from django_keyspace.client.remote import RemoteEngine
from django_keyspace.client.retries import Ask as Attempt
from django_keyspace.exceptions import (
    ConfigurationError,
    DeadlineExceeded,
    InvalidKey,
    KeyspaceError,
    MissingKey,
    NoConnection,
    ProtocolError,
    UnknownOutcome,
)
from django_keyspace.protocol.addresses import Endpoint, parse_location
from django_keyspace.testing import RunningNode, running_node
from tests.client.loops import every_way
from tests.node.conftest import engine_for
from tests.node.helpers import put, value
from tests.support.waiting import await_condition

pytestmark = pytest.mark.node

Call = Callable[..., Any]


@pytest.fixture
def nowhere() -> Iterator[Endpoint]:
    """An address that is reserved for the test and has no listener."""
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        yield Endpoint("127.0.0.1", holder.getsockname()[1])


def open_descriptors() -> int:
    gc.collect()
    return len(os.listdir("/proc/self/fd"))


needs_proc = pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="counts descriptors in /proc")


# --- Unreachable and foreign nodes


@every_way
def test_unreachable_node(do: Call, nowhere: Endpoint) -> None:
    engine = RemoteEngine([nowhere], timeout_ms=600_000)  # a call that used it up would hang
    for call in (("get", 0, b"k"), ("delete", 0, b"k")):
        with pytest.raises(NoConnection, match=r"No node answers at 127\.0\.0\.1:\d+ .*manage\.py keyspace_node"):
            do(engine, *call)


@every_way
def test_missing_unix_socket_and_unknown_host(do: Call, tmp_path: Path) -> None:
    for endpoint in (Endpoint(path=str(tmp_path / "node.sock")), Endpoint("no-such-host.invalid", 7080)):
        with pytest.raises(NoConnection, match="No node answers"):
            do(RemoteEngine([endpoint]), "get", 0, b"k")


def test_start_command_is_suggested_only_for_a_local_node() -> None:
    assert "keyspace_cluster" in str(no_connection(Endpoint("127.0.0.1", 7080), "refused"))
    assert "keyspace_node" in str(no_connection(Endpoint(path="/data/node.sock"), "refused"))
    assert "keyspace_node" not in str(no_connection(Endpoint("10.0.0.1", 7080), "refused"))


class Impostor:
    """A server that is no node: answers every client with the same bytes, or not at all."""

    def __init__(self, answer: bytes | None) -> None:
        self._answer = answer
        self._kept: list[socket.socket] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = Endpoint("127.0.0.1", self._listener.getsockname()[1])
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            if self._answer is None:
                self._kept.append(client)
                continue
            with client:
                client.recv(1000)
                client.sendall(self._answer)

    def close(self) -> None:
        # Closing alone would leave the thread in accept().
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for client in self._kept:
            client.close()


@every_way
@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n", ProtocolError),
        (b"-ERR unknown command\r\n", ProtocolError),
        (b"\x00\x00\x00\x01\xc0", ProtocolError),
        (b"", NoConnection),
    ],
)
def test_server_that_is_not_a_node(do: Call, answer: bytes, error: type[Exception]) -> None:
    impostor = Impostor(answer)
    try:
        with pytest.raises(error, match=str(impostor.endpoint)):
            do(RemoteEngine([impostor.endpoint]), "delete", 0, b"k")
    finally:
        impostor.close()


@every_way
def test_server_that_never_replies(do: Call) -> None:
    impostor = Impostor(None)
    try:
        with pytest.raises(DeadlineExceeded, match="did not answer within 300 ms"):
            do(RemoteEngine([impostor.endpoint], timeout_ms=300), "delete", 0, b"k")
    finally:
        impostor.close()


@every_way
def test_single_node_among_several_addresses(do: Call, shared_node: RunningNode, nowhere: Endpoint) -> None:
    endpoints = [*parse_location(shared_node.location).endpoints, nowhere]
    with pytest.raises(ConfigurationError, match="list one address only"):
        do(RemoteEngine(endpoints), "get", 0, b"k")


@every_way
def test_errors_of_the_node_have_their_class_and_leave_the_connection_usable(do: Call, engine: RemoteEngine) -> None:
    for _ in range(3):
        with pytest.raises(MissingKey, match=r"cannot be incremented"):
            do(engine, "incr", 0, b"none", 1, None, None, 0)
        with pytest.raises(InvalidKey):
            do(engine, "get", 0, b"")
        with pytest.raises(KeyspaceError):
            do(engine, "get", 0, object())
    assert do(engine, "exists", 0, b"none") is False


# --- Nodes that stop


Ask = Callable[..., Awaitable[Any]]


def asking(engine: RemoteEngine, way: str) -> Ask:
    """Return how a coroutine asks this engine: on its own loop, or on a thread."""
    return engine.aexecute if way == "on_a_loop" else partial(asyncio.to_thread, engine.execute)


async def answer_of(ask: Ask, *call: Any) -> Any:
    """Ask until the node answers: the time that these engines give a frozen node can be too short on a busy machine."""
    while True:
        with contextlib.suppress(DeadlineExceeded, NoConnection):
            return await ask(*call)
        await asyncio.sleep(0.005)


@pytest.mark.parametrize("way", ["blocking", "on_a_loop"])
async def test_node_that_is_stopped_in_mid_call(way: str, node: RunningNode) -> None:
    put(engine_for(node), b"k")
    ask = asking(engine_for(node, timeout_ms=300), way)
    assert await answer_of(ask, "exists", 0, b"k") is True
    node.send_signal(signal.SIGSTOP)
    with pytest.raises(UnknownOutcome, match="may or may not have been applied"):
        await ask("delete", 0, b"k")
    with pytest.raises(DeadlineExceeded, match="300 ms"):
        await ask("get", 0, b"k")
    node.send_signal(signal.SIGCONT)
    while await answer_of(ask, "exists", 0, b"k"):  # the write arrived and is applied now
        await asyncio.sleep(0.005)


@pytest.mark.parametrize("way", ["blocking", "on_a_loop"])
async def test_write_to_a_node_that_dies_for_good_has_an_unknown_outcome(way: str, node: RunningNode) -> None:
    ask = asking(engine_for(node, timeout_ms=1_000), way)
    assert await answer_of(ask, "exists", 0, b"k") is False
    # The node is stopped with the request in its socket, then killed: the outcome is unknown.
    node.send_signal(signal.SIGSTOP)
    asyncio.get_running_loop().call_later(0.2, node.kill)
    with pytest.raises(UnknownOutcome):
        await ask("set", 0, b"k", value(b"v"), None, "always")


@pytest.mark.slow
@pytest.mark.exhaustive
def test_reads_and_new_writes_survive_a_restart_of_the_node(node: RunningNode) -> None:
    engine = engine_for(node)
    put(engine, b"k")
    for end in (node.kill, node.stop):
        end()
        node.start()
        put(engine, b"k2")  # the pooled connection is dead, which is seen before anything is sent
        end()
        node.start()
        assert engine.execute("exists", 0, b"k") is True  # the read notices the dead connection and is retried


@pytest.mark.slow
@pytest.mark.exhaustive
async def test_restart_under_one_event_loop(node: RunningNode) -> None:
    engine = engine_for(node)
    assert await engine.aexecute("set", 0, b"k", value(b"v"), None, "always") is True
    for _ in range(3):
        await asyncio.to_thread(node.kill)
        await asyncio.to_thread(node.start)
        found = await asyncio.gather(*(engine.aexecute("exists", 0, b"k") for _ in range(50)))
        assert found == [True] * 50


@pytest.mark.slow
@pytest.mark.exhaustive
def test_clean_restart_under_load_loses_and_duplicates_nothing(node: RunningNode) -> None:
    """The goodbye identifies the unapplied writes. They go to the next process, so every call succeeds once."""
    engine = engine_for(node)
    done, failed, stop = [0] * 4, [], threading.Event()

    def count(worker: int) -> None:
        while not stop.is_set():
            try:
                engine.execute("incr", 0, b"n", 1, 0, None, 0)
                done[worker] += 1
            except NoConnection:  # the node was down for longer than a call retries
                time.sleep(0.01)
            except KeyspaceError as error:
                failed.append(error)

    threads = [threading.Thread(target=count, args=[worker]) for worker in range(4)]
    for thread in threads:
        thread.start()
    for _ in range(3):
        before = sum(done)
        await_condition(lambda before=before: sum(done) > before + 200)
        assert node.stop() == 0
        node.start()
    stop.set()
    for thread in threads:
        thread.join()
    assert failed == []
    # The breaker of the first engine may still be open.
    assert engine_for(node).execute("incr", 0, b"n", 0, 0, None, 0) == sum(done)


# --- Threads and forks


def test_threads_share_the_pool_and_never_see_each_others_answers(engine: RemoteEngine) -> None:
    def work(worker: int) -> None:
        for number in range(200):
            key, payload = b"%d-%d" % (worker, number), b"<%d-%d>" % (worker, number)
            put(engine, key, payload)
            assert engine.execute("get", 0, key).endswith(payload)

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(work, range(16)))
    assert len(engine._blocking._idle) <= 16


INTERRUPTS = """
import signal, sys
from django_keyspace.client.remote import remote_engine

class TimeIsUp(Exception):
    pass

def interrupt(*_):
    raise TimeIsUp

engine = remote_engine(sys.argv[1])
for key, payload in ((b"a", b"first"), (b"b", b"second")):
    engine.execute("set", 0, key, (1, 0, payload), None, "always")
signal.signal(signal.SIGALRM, interrupt)
interrupted = 0
for _ in range(300):
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.0002)
        while True:
            if not engine.execute("get", 0, b"a").endswith(b"first"):
                sys.exit("another call's answer")
    except TimeIsUp:
        interrupted += 1
    if not engine.execute("get", 0, b"b").endswith(b"second"):
        sys.exit("another call's answer")
print(interrupted)
"""


def test_interrupted_call_does_not_affect_later_calls(shared_node: RunningNode) -> None:
    """What a task queue's time limit does: an exception out of a signal handler, between request and answer."""
    # Without coverage: an exception inside the tracer would leave its lock held.
    environment = {name: word for name, word in os.environ.items() if not name.startswith("COVERAGE_")}
    done = subprocess.run(
        [sys.executable, "-c", INTERRUPTS, shared_node.location],
        capture_output=True,
        text=True,
        timeout=60,
        env=environment,
    )
    assert done.stdout.strip() == "300", done.stderr


FORKS = """
import os, sys, threading
from django_keyspace.client.remote import remote_engine

engine = remote_engine(sys.argv[1])
stop = threading.Event()

def work():
    while not stop.is_set():
        engine.execute("get", 0, b"parent")

engine.execute("set", 0, b"parent", (1, 0, b"parent"), None, "always")
threads = [threading.Thread(target=work) for _ in range(3)]
for thread in threads:
    thread.start()
children = []
for number in range(8):
    child = os.fork()
    if child == 0:
        key = b"child-%d" % number
        for _ in range(100):
            engine.execute("incr", 0, b"children", 1, 0, None, 0)
            engine.execute("set", 0, key, (1, 0, key), None, "always")
            if not engine.execute("get", 0, key).endswith(key):
                os._exit(3)
        os._exit(0)
    children.append(child)
codes = [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
stop.set()
for thread in threads:
    thread.join()
print(codes, engine.execute("incr", 0, b"children", 0, 0, None, 0))
"""


def test_forked_children_have_connections_of_their_own(shared_node: RunningNode, engine: RemoteEngine) -> None:
    done = subprocess.run(
        [sys.executable, "-c", FORKS, shared_node.location], capture_output=True, text=True, timeout=100
    )
    assert done.stdout.strip() == f"{[0] * 8} 800", done.stderr


INHERITED = """
import asyncio, os, sys
from django_keyspace.client.remote import remote_engine

engine = remote_engine(sys.argv[1])

def sockets():
    links = (os.readlink(f"/proc/self/fd/{name}") for name in os.listdir("/proc/self/fd") if name.isdigit()
             and os.path.islink(f"/proc/self/fd/{name}"))
    return sum(link.startswith("socket:") for link in links)

async def main():
    before = sockets()
    await engine.aexecute("exists", 0, b"k")
    engine.execute("exists", 0, b"k")
    assert sockets() == before + 2, sockets()
    child = os.fork()
    if child == 0:
        os._exit(0 if sockets() == before else 3)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    print(code, await engine.aexecute("exists", 0, b"k"), engine.execute("exists", 0, b"k"))

asyncio.run(main())
"""


@needs_proc
def test_forked_children_close_their_copies_of_the_parents_sockets(shared_node: RunningNode) -> None:
    done = subprocess.run(
        [sys.executable, "-c", INHERITED, shared_node.location], capture_output=True, text=True, timeout=60
    )
    assert done.stdout.strip() == "0 False False", done.stderr


# --- Event loops


async def test_a_thousand_tasks_share_one_connection(engine: RemoteEngine) -> None:
    async def work(number: int) -> None:
        key = b"%d" % number
        await engine.aexecute("set", 0, key, value(key), None, "always")
        assert (await engine.aexecute("get", 0, key)).endswith(key)

    await asyncio.gather(*(work(number) for number in range(1000)))
    assert len(engine._loops._connections) == 1


@pytest.mark.slow
@needs_proc
@pytest.mark.exhaustive
def test_a_thousand_loops_leak_no_descriptor(engine: RemoteEngine) -> None:
    # Each call copies the context, in which the aliases of earlier tests have left their variables.
    get = partial(contextvars.Context().run, async_to_sync(engine.aexecute))
    get("exists", 0, b"k")
    before = open_descriptors()
    with warnings.catch_warnings():
        warnings.simplefilter("error", ResourceWarning)
        for _ in range(1000):
            assert get("exists", 0, b"k") is False
        assert open_descriptors() <= before + 2
    assert len(engine._loops._connections) <= 1


@pytest.mark.slow
@needs_proc
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_loops_that_are_only_closed_leak_no_descriptor(engine: RemoteEngine) -> None:
    """These loops never shut down their generators, so the next loop cleans up after them."""
    before = open_descriptors()
    for _ in range(100):
        loop = asyncio.new_event_loop()
        assert loop.run_until_complete(engine.aexecute("exists", 0, b"k")) is False
        loop.close()
    assert open_descriptors() <= before + 3


async def test_an_attempt_without_time_left_does_not_disturb_the_next(engine: RemoteEngine) -> None:
    await engine.aexecute("exists", 0, b"k")
    last_attempt = engine._loops.ask(Attempt(engine.endpoints[0], "exists", (0, b"k"), 0, 0))
    _, found = await asyncio.gather(last_attempt, engine.aexecute("exists", 0, b"k"))
    assert found is False


async def test_cancelled_call_does_not_affect_later_calls(engine: RemoteEngine) -> None:
    await engine.aexecute("set", 0, b"a", value(b"first"), None, "always")
    for _ in range(50):
        tasks = [asyncio.ensure_future(engine.aexecute("get", 0, b"a")) for _ in range(10)]
        await asyncio.sleep(0)
        for task in tasks[::2]:
            task.cancel()
        found = await asyncio.gather(*tasks, return_exceptions=True)
        assert all(isinstance(record, asyncio.CancelledError) for record in found[::2])
        assert all(record.endswith(b"first") for record in found[1::2])
    assert not next(iter(engine._loops._connections.values()))._pending_calls


async def test_cancelled_first_call_does_not_cancel_the_connection_of_the_others(engine: RemoteEngine) -> None:
    tasks = [asyncio.ensure_future(engine.aexecute("exists", 0, b"k")) for _ in range(5)]
    await asyncio.sleep(0)
    tasks[0].cancel()
    found = await asyncio.gather(*tasks, return_exceptions=True)
    assert isinstance(found[0], asyncio.CancelledError)
    assert found[1:] == [False] * 4


async def test_large_requests_of_many_tasks(engine: RemoteEngine) -> None:
    payload = b"x" * 1_000_000

    async def work(number: int) -> None:
        await engine.aexecute("set", 0, b"large%d" % number, value(payload), None, "always")
        assert len(await engine.aexecute("get", 0, b"large%d" % number)) > len(payload)

    await asyncio.gather(*(work(number) for number in range(40)))


def test_engine_is_usable_after_close(engine: RemoteEngine) -> None:
    async def work() -> None:
        assert await engine.aexecute("exists", 0, b"k") is False
        engine.close()
        assert await engine.aexecute("exists", 0, b"k") is False

    asyncio.run(work())
    engine.execute("exists", 0, b"k")
    engine.close()
    assert not engine._blocking._idle
    assert engine.execute("exists", 0, b"k") is False


@pytest.mark.slow
def test_running_node_leaves_no_process_behind() -> None:
    with pytest.raises(RuntimeError), running_node() as node:
        pid = node.pid
        raise RuntimeError
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)
    assert not node.data.exists()
