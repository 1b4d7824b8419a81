"""A scan hides expired rows, limits its reply, stays out of the log, and survives any question that passes the checks."""

import random
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import InvalidArgument
from django_keyspace.operations import MODELS_BASE, Limits, check_call
from django_keyspace.operations.packed_rows import pack_rows
from django_keyspace.operations.scan_arguments import _PACKED, _QUESTIONS
from django_keyspace.store import open_store
from django_keyspace.store.reads import scans
from tests.store.helpers import val

KEYS = [bytes([0x21, number]) for number in range(100)]


@pytest.fixture
def scan(store_folder: Path) -> Any:
    """Scans 100 objects an hour from now, when every third one has expired, and every second entry of "p"."""
    store = open_store(store_folder)
    for prefix, step in ((b"r", 3), (b"i", 3), (b"p", 2)):
        for keys, expire in ((KEYS, None), (KEYS[::step], 600_000)):
            store.write("set_many", MODELS_BASE, [(prefix + key, val(key, kept=True)) for key in keys], expire)
    now_ms = store.log_time_ms() + 3_600_000
    return lambda *question: store.read_transaction(
        "scan", lambda txn, env: scans.scan(txn, env, now_ms, MODELS_BASE, b"r", question, [], 60_000)
    )


@pytest.mark.parametrize("ranges", [[(b"r", b"s")], [(b"i", b"j")]])
def test_expired_rows(scan: Any, ranges: Any) -> None:
    for probes in ([], [b"p"]):
        live = [key for number, key in enumerate(KEYS) if number % 3 and (number % 2 or not probes)]
        assert scan("count", ranges, probes, 999) == (True, len(live))
        for step in (1, -1):
            for offset in range(70):
                _, (keys, _, _, _) = scan("slice", [(ranges, step > 0, 0, 0, False)], probes, offset, 3, 0)
                assert keys == live[::step][offset : offset + 3]


def test_the_reply_is_limited(scan: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scans, "REPLY_BYTES_MAX", 200)
    level = [(b"i", b"j")], True, 1, 0, False
    _, (keys, _, _, records) = scan("slice", [level], [], 0, 10, 10)
    assert len(keys) == 10 and not records
    assert scan("slice", [level], [], 0, 50, 0) == scan("groups", (level[0], 1, 0), [], [], 50, True) == (False, None)


def test_no_write_can_carry_a_scan_into_the_log() -> None:
    check_call(call := ("scan", MODELS_BASE, b"r", ("count", [], [], 1), [], 0), Limits())
    for write in [("batch", [call]), ("atomic", [], [call]), ("once", bytes(24), 1, 1, False, call, None)]:
        with pytest.raises(InvalidArgument, match="scan cannot"):
            check_call(write, Limits())


def test_senseless_questions_end(scan: Any) -> None:
    def make(form: Any) -> Any:
        if isinstance(form, dict):
            return list(map(make, form.values()))
        if isinstance(form, list):
            return [make(form[0]) for _ in range(chance.randint(form[0] is not bytes, 2))]
        if form is _PACKED:
            return pack_rows([b"i!9"] * chance.randrange(3))
        if isinstance(form, range):
            return chance.choice([*form[:4], form.stop - 1])
        return chance.choice(
            [b"\0", b"i", b"i!", b"!9", b"p", b"r", b"\xff" * 1025] if form is bytes else [True, False]
        )

    chance = random.Random(0)
    for name, form in list(_QUESTIONS.items()) * 100:
        is_done, _ = scan(name, *make(form))
        assert is_done


def test_the_rows_of_a_slice_count_towards_the_limit(scan: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A slice with ties keeps its rows until it has ordered them, and they may be much longer than its keys."""
    monkeypatch.setattr(scans, "REPLY_BYTES_MAX", 500)
    without_ties = [(b"i", b"j")], True, 1, 0, False
    with_ties = [(b"i", b"j")], True, 1, 1, False
    is_done, _ = scan("slice", [without_ties], [], 0, 60, 0)
    assert is_done
    assert scan("slice", [with_ties], [], 0, 60, 0) == (False, None)


def test_a_lookup_stops_at_the_limit(scan: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def get(snapshot: Any, row: bytes) -> Any:
        looked_up.append(row)
        return real_get(snapshot, row)

    looked_up: list[bytes] = []
    real_get = scans._Snapshot._get
    monkeypatch.setattr(scans._Snapshot, "_get", get)
    monkeypatch.setattr(scans, "REPLY_BYTES_MAX", 200)
    assert scan("keys", [([], [], [b"i" + KEYS[1]] * 1000)], True, 0) == (False, None)
    assert len(looked_up) < 50


def test_packed_rows_are_looked_up_like_a_list(scan: Any) -> None:
    rows = [b"i" + key for key in reversed(KEYS)] + [b"i" * 1024]
    parts = [([], [], rows), ([(b"r", b"s")], [b"p"], [])]
    packed_parts = [(ranges, probes, pack_rows(rows)) for ranges, probes, rows in parts]
    assert scan("keys_of_packed", packed_parts, True, 999) == scan("keys", parts, True, 999)


@pytest.mark.parametrize("packed", [b"\0", b"\0\0", b"\0\2i", b"\0\1i\1", pack_rows([b"i" * 1025])])
def test_malformed_packed_rows_are_refused(scan: Any, packed: bytes) -> None:
    with pytest.raises(InvalidArgument, match="packed row must be complete"):
        scan("keys_of_packed", [([], [], packed)], True, 0)
