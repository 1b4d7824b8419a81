"""The follower as a process: signals, a full disk, and a checker that kills it and the store's leader."""

import itertools
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from random import Random

import pytest

from django_keyspace.client.embedded import EmbeddedEngine, Engine
from django_keyspace.client.remote import remote_engine
from django_keyspace.exceptions import KeyspaceError, WrongStore
from django_keyspace.management import archives
from django_keyspace.node.process import RunningNode, free_ports
from django_keyspace.store import Store, clock
from django_keyspace.store.records.record import HEADER_BYTES
from django_keyspace.testing import running_cluster
from django_keyspace.testing.cluster import ask_node
from django_keyspace.tools.archive.files import Point, open_file
from django_keyspace.tools.archive.history import Archive
from django_keyspace.tools.targets import Target, target_from
from tests.management.conftest import run
from tests.node.etcd.conftest import one_server as one_server
from tests.support.waiting import await_condition
from tests.tools.archive.helpers import (
    last_point,
    lasting_rows,
    needs_stamps,
    put,
    restored_rows,
    size_of,
    start_follower,
)

pytestmark = [needs_stamps, pytest.mark.slow]
PATIENCE_S = 90
ACCOUNTS = 200
type Start = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def start(archive: Path) -> Iterator[Start]:
    processes = []

    def start(location: object, *flags: str, prelude: str = "") -> subprocess.Popen[bytes]:
        processes.append(start_follower(location, archive, *flags, prelude=prelude))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.wait()
    print(log_of(archive))


def log_of(archive: Path) -> str:
    return (archive.parent / "follower.log").read_text()


def await_new_points(archive: Path, count: int = 1) -> None:
    for _ in range(count):
        earlier = last_point(archive)
        await_condition(lambda earlier=earlier: last_point(archive) != earlier, PATIENCE_S)


def await_store(archive: Path, store: Store) -> None:
    revision = store.read("status")["revision"]
    await_condition(lambda: (point := last_point(archive)) and point.revision >= revision, PATIENCE_S)


def test_one_follower_at_a_time_and_a_last_round(store: Store, archive: Path, start: Start) -> None:
    follower = start(store.path, prelude="follower.ROUND_S = 3")
    await_store(archive, store)
    assert "Another follower" in run("keyspace_backup", "--location", store.path, "--follow", "--to", archive).error
    put(store, b"last", b"order")
    follower.terminate()
    assert follower.wait(PATIENCE_S) == 0
    assert restored_rows(archive) == lasting_rows(store) != {}


def test_a_store_that_the_site_refuses_is_not_followed(
    store: Store, archive: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks = []

    def refuse_before_the_whole_pass(options: dict[str, object]) -> Target:
        checks.append(options)
        if len(checks) > 2:
            raise WrongStore("The alias has lost its store.")
        return target_from(options)

    monkeypatch.setattr(archives, "own_target_from", refuse_before_the_whole_pass)
    assert "has lost its store" in run("keyspace_backup", "--location", store.path, "--follow", "--to", archive).error
    assert last_point(archive) is None


FULL_DISK = """
import errno, os
from django_keyspace.tools.archive import writer
def copy_or_fail(source, target, copy=writer.shutil.copyfileobj):
    if os.path.exists({flag!r}):
        target.write(source.read(100))
        raise OSError(errno.ENOSPC, "No space left on device")
    copy(source, target)
writer.shutil.copyfileobj = copy_or_fail
"""


def test_a_full_disk_delays_the_points_and_loses_none(store: Store, archive: Path, start: Start) -> None:
    flag = archive.parent / "full"
    follower = start(store.path, prelude=FULL_DISK.format(flag=str(flag)))
    await_store(archive, store)
    flag.touch()
    put(store, b"first", Random(1).randbytes(1000))
    await_condition(lambda: "the disk is full" in log_of(archive), PATIENCE_S)
    put(store, b"second", b"value")
    assert restored_rows(archive) == {}
    flag.unlink()
    await_store(archive, store)
    assert follower.poll() is None and restored_rows(archive) == lasting_rows(store)
    assert Archive(str(archive)).survey().problems == []
    assert log_of(archive).count("the disk is full") == 1 and size_of(archive) < 3000


FREEZE_IN_A_READ = """
import os, signal, time
from django_keyspace.store.reads import lasting_rows
sources.FROZEN_S = 3
def read_slowly_and_freeze(*arguments):
    time.sleep(4)
    print("A slow read is no reason to die.", flush=True)
    os.kill(os.getpid(), signal.SIGSTOP)
lasting_rows.changed_ranges = read_slowly_and_freeze
"""


@pytest.mark.skipif(sys.platform != "linux", reason="other systems lack the timer")
def test_a_follower_that_freezes_in_a_read_stops_pinning_the_file(store: Store, archive: Path, start: Start) -> None:
    follower = start(store.path, prelude=FREEZE_IN_A_READ)
    assert follower.wait(PATIENCE_S) == -signal.SIGKILL and "no reason to die" in log_of(archive)
    put(store, b"value", b"first")
    await_condition(lambda: f" {follower.pid} " not in store.reader_table()[0], PATIENCE_S)


class Bank:
    """Moves money between accounts in a thread, and records each state and when it was asked for."""

    def __init__(self, engine: Engine, seed: int) -> None:
        self._engine = engine
        self._random = Random(seed)
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.states: list[tuple[int, dict[bytes, int]]] = [(0, {})]
        self._write({b"account%0200d" % number: 100 for number in range(ACCOUNTS)})
        self._thread.start()

    def _run(self) -> None:
        while not self._stopping.wait(0.03):
            _, balances = self.states[-1]
            payer = self._random.choice(sorted(balances.keys() - {b"number"}))
            payee = b"account%0200d" % self._random.randrange(2 * ACCOUNTS)
            amount = min(self._random.randint(1, 150), balances[payer])
            if payer != payee:
                self._write({payer: balances[payer] - amount, payee: balances.get(payee, 0) + amount})

    def _write(self, changes: dict[bytes, int]) -> None:
        """Write one transaction, which closes the accounts that it empties. It is safe to repeat after an error."""
        changes[b"number"] = len(self.states)
        balances = {key: value for key, value in (self.states[-1][1] | changes).items() if value}
        self.states.append((clock.wall_ms(), balances))
        calls = [
            ("set", 1, key, (1, 0, b"%d" % value), None, "always") if value else ("delete", 1, key)
            for key, value in changes.items()
        ]
        while True:
            with suppress(KeyspaceError):
                self._engine.execute("atomic", [], calls)
                return
            if self._stopping.wait(0.1):
                return

    def close(self) -> None:
        self._stopping.set()
        self._thread.join()

    def check(self, archive: Path, point: Point) -> int:
        """Assert that a point is a recorded state without a later write, and return the state's number."""
        balances = {key: int(record[HEADER_BYTES:]) for (_, key), record in restored_rows(archive, point).items()}
        asked_ms, expected = self.states[balances[b"number"]]
        assert balances == expected and asked_ms <= point.time_ms
        return balances[b"number"]


def all_points(archive: Path) -> list[Point]:
    points = set()
    for file in Archive(str(archive)).files:
        with open_file(file) as reader:
            points |= {point for point, _ in reader.points()}
    return sorted(points)


def nodes_of(kind: str, stack: ExitStack, request: pytest.FixtureRequest, folder: Path) -> list[RunningNode]:
    if kind == "cluster":
        return list(stack.enter_context(running_cluster(3)).nodes.values())
    if kind == "folder":
        return []
    flags = []
    if kind == "etcd":
        flags.append(f"--log={request.getfixturevalue('one_server').address().rpartition('/')[0]}/{folder.name}")
    ports = free_ports(2 if kind == "etcd" else 1)
    nodes = [RunningNode(folder / f"n{port}", flags, f"n{port}", f"127.0.0.1:{port}") for port in ports]
    for node in nodes:
        stack.callback(node.close)
        node.start()
    return nodes


def with_role(nodes: list[RunningNode], *roles: str) -> RunningNode:
    def find() -> RunningNode | None:
        with suppress(KeyspaceError):
            return next((node for node in nodes if ask_node(node, "node_status")["role"] in roles), None)
        return None

    return await_condition(find, PATIENCE_S)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("kind", "seed"),
    [
        ("folder", 1),
        pytest.param("cluster", 1, marks=pytest.mark.node),
        *(
            pytest.param(kind, seed, marks=[pytest.mark.node, pytest.mark.exhaustive])
            for kind, seed in itertools.product(("folder", "node", "cluster", "etcd"), (2, 3))
        ),
    ],
)
def test_every_point_existed_although_processes_are_killed(
    kind: str, seed: int, store: Store, archive: Path, start: Start, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    random = Random(seed)
    small_logs = "from django_keyspace.tools.archive import writer; writer.LOG_BYTES_MAX = 2000"
    with ExitStack() as stack:
        nodes = nodes_of(kind, stack, request, tmp_path)
        location = "keyspace://" + ",".join(node.address for node in nodes) if nodes else store.path
        engine = remote_engine(location, timeout_ms=60_000) if nodes else EmbeddedEngine(store)
        victims = ["follower", "follower"] if not nodes else ["follower", "leader", "source"]
        victims *= 1 if seed == 1 else 3
        random.shuffle(victims)
        with closing(Bank(engine, seed)) as bank:
            follower = start(location, prelude=small_logs)
            for victim in victims:
                await_new_points(archive, random.randint(2, 6))
                if victim == "follower":
                    assert follower.poll() is None
                    follower.kill()
                    follower.wait()
                    follower = start(location, prelude=small_logs)
                    continue
                source_name = log_of(archive).rpartition("and follows ")[2].partition(".")[0]
                (source,) = (node for node in nodes if ask_node(node, "node_status")["node"] == source_name)
                node = source if victim == "source" else with_role(nodes, "leader", "alone")
                node.kill()
                # With more nodes, the points must go on without this one.
                if len(nodes) > 1:
                    await_new_points(archive, 2)
                node.start()
            await_new_points(archive, 2)
        follower.terminate()
        assert follower.wait(PATIENCE_S) == 0
    assert Archive(str(archive)).survey().problems == []
    points = all_points(archive)
    # Each point builds on all earlier ones, so a sample covers those too. Their number depends on the machine's speed.
    step = max(len(points) // (15 if seed == 1 else 150), 1)
    numbers = [bank.check(archive, point) for point in [*points[::step], points[-1]]]
    assert numbers == sorted(numbers) and len(set(numbers)) > 5
    assert numbers[-1] == len(bank.states) - 1
