"""What a node publishes for local readers of its store: the freshness file and the reply to ``node_store``."""

import os
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import ConfigurationError, StorageError
from django_keyspace.node.log.commit_log import UNKNOWN_AGE_MS
from django_keyspace.node.log.staleness_publisher import (
    UNREAD_INTERVAL_MS,
    FreshnessFile,
    StalenessPublisher,
    StorePosition,
    group_id,
    standalone_publisher,
)
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.store.files.folder import boot_id, process_space
from django_keyspace.store.files.staleness_record import (
    ENDED,
    FRESHNESS_FILE,
    READABLE,
    RECORD_BYTES,
    Freshness,
    unpack,
)


class Timer:
    def __init__(self) -> None:
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True


class Turns:
    """A scheduler whose timers and threads go on when the test says so."""

    def __init__(self) -> None:
        self.timers: list[tuple[int, Callable[[], None], Timer]] = []
        self.work: list[tuple[Callable[[], Any], Callable[[Any], None]]] = []

    def call_later(self, delay_ms: int, function: Callable[..., None], *_: Any) -> Timer:
        timer = Timer()
        self.timers.append((delay_ms, function, timer))
        return timer

    def in_thread(self, name: str, work: Callable[[], Any], done: Callable[[Any], None]) -> None:
        assert name == "freshness"
        self.work.append((work, done))

    def tick(self) -> None:
        _, function, timer = self.timers.pop(0)
        if not timer.is_cancelled:
            function()

    def thread(self) -> None:
        work, done = self.work.pop(0)
        try:
            result = work()
        except Exception as error:
            result = error
        done(result)


class Node:
    """A node whose store position the test sets."""

    def __init__(self, folder: Path, interval_ms: int = 40, group: int | None = None) -> None:
        self.turns = Turns()
        self.seen: StorePosition | None = StorePosition(3, 17, 1_000_000, 12)
        self.now_ms = 5_000
        self.path = folder / FRESHNESS_FILE
        self.publisher = StalenessPublisher(
            folder,
            lambda: self.seen,
            self.turns,  # type: ignore[arg-type]
            interval_ms,
            lambda: {"node": "n1", "generation": 3, "store": str(folder / "store-3")},
            group,
            boot_ms=lambda: self.now_ms,
        )

    @property
    def told(self) -> Freshness | None:
        return unpack(self.path.read_bytes())

    @property
    def life(self) -> bytes:
        return bytes(self.publisher.answer()["life"])


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


def test_publishes_at_start_and_then_periodically(node: Node) -> None:
    node.publisher.answer()
    node.publisher.start()
    node.turns.thread()
    assert node.told == Freshness(READABLE, os.getpid(), 3, 17, 1_000_000, 12, 5_000, node.life)
    node.now_ms, node.seen = 5_040, StorePosition(3, 20, 1_000_040, 0)
    node.turns.tick()
    node.turns.thread()
    assert node.told == Freshness(READABLE, os.getpid(), 3, 20, 1_000_040, 0, 5_040, node.life)
    assert len(node.turns.timers) == 1


def test_file_is_private_and_has_a_fixed_size(node: Node) -> None:
    node.publisher.start()
    node.turns.thread()
    first = node.path.stat()
    assert stat.S_IMODE(first.st_mode) == 0o600 and first.st_size == RECORD_BYTES
    node.turns.tick()
    node.turns.thread()
    assert (node.path.stat().st_ino, node.path.stat().st_size) == (first.st_ino, RECORD_BYTES)


@pytest.mark.parametrize(("tick_ms", "interval_ms"), [(1, 20), (40, 40), (6_000, 200)])
def test_publishing_interval(tmp_path: Path, tick_ms: int, interval_ms: int) -> None:
    node = Node(tmp_path, tick_ms)
    node.publisher.answer()
    node.publisher.start()
    assert node.turns.timers[0][0] == interval_ms


def test_the_file_is_written_rarely_until_a_reader_asks_and_then_at_once(node: Node) -> None:
    node.publisher.start()
    node.turns.thread()
    node.now_ms = 5_300
    node.publisher.answer()
    node.turns.thread()
    assert node.told is not None and node.told.boot_ms == 5_300
    timers = [(delay_ms, timer.is_cancelled) for delay_ms, _, timer in node.turns.timers]
    assert timers == [(UNREAD_INTERVAL_MS, True), (40, False)]


def test_a_shared_or_unreadable_store_is_published_often_before_a_reader_asks(tmp_path: Path) -> None:
    shared = Node(tmp_path, group=os.getgid())
    catching_up = Node(tmp_path)
    catching_up.seen = None
    for node in (shared, catching_up):
        node.publisher.start()
        assert [delay_ms for delay_ms, _, _ in node.turns.timers] == [40]


def test_unavailable_store_is_published_as_unreadable(node: Node) -> None:
    node.publisher.answer()
    node.seen = None
    node.publisher.start()
    node.turns.thread()
    assert node.told == Freshness(0, os.getpid(), 0, 0, 0, UNKNOWN_AGE_MS, 5_000, node.life)
    node.seen = StorePosition(3, 17, 1_000_000, None)
    node.turns.tick()
    node.turns.thread()
    assert node.told is not None and (node.told.flags, node.told.age_ms) == (READABLE, UNKNOWN_AGE_MS)


def test_hanging_disk_does_not_block_the_loop(node: Node) -> None:
    node.publisher.start()
    for _ in range(10):
        node.turns.tick()
    assert len(node.turns.work) == 1, "nothing piles up behind it"
    node.now_ms = 9_000
    node.turns.thread()
    assert node.told is not None and node.told.boot_ms == 5_000, "what was true then"
    node.turns.tick()
    node.turns.thread()
    assert node.told.boot_ms == 9_000


def test_disk_error_does_not_stop_the_node(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    node.path.mkdir()
    node.publisher.start()
    node.turns.thread()
    node.turns.tick()
    node.turns.thread()
    assert caplog.text.count("local reads are disabled") == 1
    node.path.rmdir()
    node.turns.tick()
    node.turns.thread()
    assert node.told is not None and node.told.flags == READABLE
    assert sorted(path.name for path in node.path.parent.iterdir()) == [FRESHNESS_FILE]


def modes(folder: Path) -> dict[str, str]:
    paths = [folder, *(path for path in folder.rglob("*"))]
    return {str(path.relative_to(folder)): f"{stat.S_IMODE(path.stat().st_mode):o}" for path in paths}


@pytest.mark.parametrize("shares", [True, False])
def test_configured_group_gets_read_access(tmp_path: Path, shares: bool) -> None:
    tmp_path.chmod(0o700)
    store = tmp_path / "store-3"
    store.mkdir(mode=0o700)
    for path in (store / "data.mdb", store / "lock.mdb", store / "keyspace.json", tmp_path / "node.json"):
        path.touch(mode=0o600)
    node = Node(tmp_path, group=os.getgid() if shares else None)
    node.publisher.start()
    node.turns.thread()
    (tmp_path / "node.sock").touch(mode=0o600)
    node.turns.tick()
    node.turns.thread()
    private = {".": "700", "store-3": "700", "node.sock": "600", FRESHNESS_FILE: "600"}
    private |= {f"store-3/{name}": "600" for name in ("data.mdb", "lock.mdb", "keyspace.json")} | {"node.json": "600"}
    shared = {".": "710", "store-3": "710", "node.sock": "660", FRESHNESS_FILE: "640"}
    shared |= {"store-3/data.mdb": "640", "store-3/lock.mdb": "660"}
    assert modes(tmp_path) == private | (shared if shares else {})
    if shares:
        store.chmod(0o700)
        node.turns.tick()
        node.turns.thread()
        assert modes(tmp_path)["store-3"] == "700", "once for each generation"


def test_group_names_are_resolved() -> None:
    grp = pytest.importorskip("grp")
    own = grp.getgrgid(os.getgid())
    assert (group_id(own.gr_name), group_id(None)) == (own.gr_gid, None)
    with pytest.raises(ConfigurationError, match="no group 'no such group'"):
        group_id("no such group")


def test_stop_is_the_last_thing_published(node: Node) -> None:
    node.publisher.start()
    node.publisher.stop()
    node.publisher.stop()
    node.turns.tick()
    node.publisher.start()
    while node.turns.work:
        node.turns.thread()
    assert node.told is not None and (node.told.flags, node.told.life) == (ENDED, node.life)
    assert node.turns.timers == []


def test_stop_before_start(node: Node) -> None:
    node.publisher.stop()
    node.turns.thread()
    assert node.told is not None and node.told.flags == ENDED


def test_begin_publishes_synchronously(tmp_path: Path) -> None:
    first, second = Node(tmp_path), Node(tmp_path)
    assert first.publisher.begin() is False
    assert first.told is not None and first.told.life == first.life
    before = first.path.stat().st_ino
    assert second.publisher.begin() is True, "somebody may read as of the life before"
    assert second.told is not None and second.told.life == second.life and second.path.stat().st_ino != before
    assert second.turns.work == second.turns.timers == []


def test_previous_runs_file_is_removed_on_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = Node(tmp_path), Node(tmp_path)
    first.publisher.begin()

    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(FreshnessFile, "write", full)
    assert second.publisher.begin() is True
    assert not second.path.exists()
    monkeypatch.undo()
    second.publisher.start()
    second.turns.thread()
    assert second.told is not None and second.told.life == second.life


def test_begin_fails_if_the_old_file_cannot_be_removed(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.path.mkdir()
    with pytest.raises(StorageError, match="neither replaced nor removed"):
        node.publisher.begin()


def test_unreadable_standalone_store_is_published_as_unreadable(tmp_path: Path) -> None:
    class Broken:
        def file_number(self) -> int:
            return 5

        def log_time_ms(self) -> int:
            raise StorageError("It cannot be read.")

    config = NodeConfig("n1", "127.0.0.1", 0, str(tmp_path))
    publisher = standalone_publisher(config, tmp_path, str(tmp_path / "store"), Broken(), Turns())  # type: ignore[arg-type]
    publisher.begin()
    told = unpack((tmp_path / FRESHNESS_FILE).read_bytes())
    assert told is not None and told.flags == 0
    assert (publisher.answer()["alone"], publisher.answer()["generation"]) == (True, 5)


def test_new_run_does_not_write_to_the_previous_runs_file(tmp_path: Path) -> None:
    record = Freshness(READABLE, 1, 2, 3, 4, 5, 6, b"")
    first, second = FreshnessFile(tmp_path), FreshnessFile(tmp_path)
    assert first.life != second.life
    first.write(record._replace(life=first.life))
    with open(first.path, "rb") as mapped:
        second.write(record._replace(life=second.life))
        first.write(record._replace(life=first.life, flags=0))
        seen = unpack(mapped.read())
    now = unpack(Path(first.path).read_bytes())
    assert seen is not None and (seen.life, seen.flags) == (first.life, 0)
    assert now is not None and (now.life, now.flags) == (second.life, READABLE)
    first.close()
    second.close()
    second.close()


def test_reply_describes_the_node_and_its_store(node: Node, tmp_path: Path) -> None:
    answer = node.publisher.answer()
    assert answer | {"life": b""} == {
        "folder": str(tmp_path),
        "boot_id": boot_id(),
        "boot_ms": 5_000,
        "life": b"",
        "process": os.getpid(),
        "process_space": process_space(),
        "node": "n1",
        "generation": 3,
        "store": str(tmp_path / "store-3"),
    }
    assert len(answer["life"]) == 16 and answer["life"] != Node(tmp_path).life
