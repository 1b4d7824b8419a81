"""The fast path for single writes changes no result: two stores get the same writes, and one of them has no fast path."""

import random
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.store import Store, clock
from django_keyspace.store.environment.checkpoints import STAMP_KEY
from django_keyspace.store.records.record import Flag, ValueType
from django_keyspace.store.stores import standalone as store_module
from django_keyspace.store.stores.maintenance import Maintenance
from tests.store.helpers import small_options

KEPT, CACHED = 0, int(Flag.EVICTABLE)
DAY_MS = 86_400_000


def some_write(choose: random.Random) -> tuple[Any, ...]:
    key = choose.choice([b"a", b"b"])
    value = (
        int(ValueType.TEXT),
        choose.choice([CACHED, CACHED, CACHED, KEPT]),
        choose.randbytes(choose.choice([1, 40, 3_000])),
    )
    expire = choose.choice([300_000, 300_000, 300_000, 1_000, DAY_MS, 0, None, "keep", ("at", 1_700_000_900_000)])
    presence = choose.choice(["always", "always", "always", "absent", "present"])
    if choose.random() < 0.3:
        return choose.choice([("incr", 0, choose.choice([key, b"n"]), 1, 0, 30_000, CACHED), ("touch", 0, key, 9_000)])
    if choose.random() < 0.1:
        return choose.choice([("delete", 0, key), ("set_expiry", 0, key, 50_000), *[("clear_expiries", 0)] * 4])
    return ("set", 0, key, value, expire, presence)


def content(store: Store) -> dict[Any, Any]:
    """All that is stored, and what the process remembers of it."""
    with store.snapshot() as snapshot:
        txn, environment = snapshot.txn, snapshot.environment
        handles = [environment.sessions, environment.deadlines, environment.overlay, environment.databases[0]]
        found: dict[Any, Any] = {number: list(txn.cursor(db=handle)) for number, handle in enumerate(handles)}
        found["meta"] = environment.read_meta(txn)
        found["checkpoint"] = txn.get(STAMP_KEY)
    found["sessions"] = {name: session.pack() for name, session in store._sessions.items()}
    return found | {"room": store._admission.room_bytes, "commits": store.counters.commits}


@pytest.mark.parametrize("durability", ["none", "interval"])
@pytest.mark.parametrize("seed", [0, *[pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8)]])
def test_both_paths_store_the_same(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, durability: str) -> None:
    choose, now_ms, fast = random.Random(seed), 1_700_000_000_000, 0
    monkeypatch.setattr(clock, "wall_ms", lambda: now_ms)
    monkeypatch.setattr(clock, "boot_ms", lambda: now_ms)
    monkeypatch.setattr(Maintenance, "start", lambda self: setattr(self, "is_running", True))

    def counted(store: Store, name: str, arguments: Any, write_one: Any = Store._write_one) -> Any:
        nonlocal fast
        result = write_one(store, name, arguments)
        fast += result is not store_module._NOT_DONE
        return result

    stores = [Store(str(tmp_path / name), small_options(durability=durability)) for name in ("fast", "plain")]
    session, sequence, lowest = now_ms.to_bytes(8, "big") + bytes(16), 0, 1
    for _ in range(150):
        now_ms += choose.choice([0, 1, 700, 20_000])
        call = some_write(choose)
        if choose.random() < 0.5:
            sequence += choose.choice([1, 1, 1, 1, 0, 2])
            lowest = min(max(lowest, sequence - choose.choice([0, 0, 0, 1, 3])), max(sequence, 1))
            call = ("once", session, max(sequence, 1), lowest, choose.random() < 0.1, call, None)
        answers = []
        for store, way in zip(stores, (counted, lambda *_: store_module._NOT_DONE), strict=True):
            monkeypatch.setattr(Store, "_write_one", way)
            answers.append([str(answer) for answer in store.write_many([call])])
        assert answers[0] == answers[1]
        assert content(stores[0]) == content(stores[1]), call
    for store in stores:
        store.shutdown()
    assert fast


@pytest.mark.parametrize("group_size", [1, 2])
@pytest.mark.slow
def test_both_paths_know_a_write_that_another_process_has_applied(tmp_path: Path, group_size: int) -> None:
    store = Store(str(tmp_path), small_options())
    session = clock.wall_ms().to_bytes(8, "big") + bytes(16)
    first, second = (("once", session, number, 1, True, ("incr", 0, b"n", 1, 0, None, 0), None) for number in (1, 2))
    program = f"from tests.store.helpers import *; Store({str(tmp_path)!r}, small_options()).write{second!r}"
    try:
        assert store.write(*first) == 1
        subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
        assert store.write_many([second] * group_size) == [2] * group_size
    finally:
        store.shutdown()
