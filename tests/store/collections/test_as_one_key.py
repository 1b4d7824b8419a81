"""A collection with pages is created and deleted as one key, and leaves no page behind."""

import os
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import DamagedStore, NoSpace, WrongType
from django_keyspace.operations.collections import collection_call
from django_keyspace.store import Store, open_store
from django_keyspace.store.collections import length_of
from django_keyspace.store.files.folder import DATA_FILE
from django_keyspace.store.records.record import HEADER_BYTES
from django_keyspace.store.repair import salvage, startup
from django_keyspace.store.tables import pages
from tests.store.clocks import Clocks
from tests.store.collections.helpers import check_pages, fill, page_rows, run
from tests.store.earlier_process import ask, old, source  # noqa: F401
from tests.store.files.helpers import cut_power, make
from tests.store.helpers import MIB, put, small_options, val

ENDS: dict[str, Callable[[Store], Any]] = {
    "delete": lambda store: store.write("delete", 0, b"h"),
    "delete_many": lambda store: store.write("delete_many", 0, [b"h"]),
    "remove": lambda store: store.write("remove", 0, b"h"),
    "set": lambda store: put(store, b"h", expire=120_000),
    "set_many": lambda store: store.write("set_many", 0, [(b"h", val(b"v"))], 120_000),
    "cas": lambda store: store.write("cas", 0, ("present", b"h"), val(b"v"), None),
    "touch": lambda store: store.write("touch", 0, b"h", 0),
    "set_expiry": lambda store: store.write("set_expiry", 0, b"h", 0),
    "prune": lambda store: store.write("prune", 0, b"h"),
    "clear": lambda store: store.write("clear", 0, False),
    "clear beside a kept record": lambda store: [put(store, b"kept", kept=True), store.write("clear", 0, False)],
    "evict": lambda store: store.write("evict", [(0, b"h")]),
    "rename over it": lambda store: [put(store, b"other"), store.write("rename", 0, b"other", b"h")],
    "store over it": lambda store: run(store, "sunionstore", "h", "missing"),
    "expire by a command": lambda store: run(store, "hset", "h", "f", "v", expire=("set", 0)),
    "shrink": lambda store: run(store, "hdel", "h", *(f"field{n:06}" for n in range(3, 2000))),
}


@pytest.mark.parametrize("end", ENDS)
def test_pages_are_deleted_with_their_record(store: Store, end: str) -> None:
    fill(store, "h", database=1)
    others = page_rows(store)
    fill(store, "h", expire=60_000)
    ENDS[end](store)
    assert page_rows(store) == others
    check_pages(store)


def test_expiry(store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clocks, store = Clocks(monkeypatch), make(store_folder)
    for key in ("swept", "written again"):
        fill(store, key, expire=1000)
    clocks.advance(20_000)
    assert run(store, "hlen", "swept") == 0 and run(store, "sadd", "written again", "m") == 1
    assert store.write("sweep", 100) == (1, False)
    assert not page_rows(store) and store.read("ttl", 0, b"written again") == -1
    store.shutdown()


def test_expiries_and_names_change_without_touching_a_page(store: Store) -> None:
    fill(store, "h")
    before = {row: data for row, data in page_rows(store).items() if row >= pages.PAGES}
    store.write("touch", 0, b"h", 60_000)
    store.write("set_expiry", 0, b"h", 30_000)
    store.write("remove_expiry", 0, b"h")
    store.write("rename", 0, b"h", b"new")
    assert before.items() < page_rows(store).items() and run(store, "hget", "new", "field001999") == b"1999"
    check_pages(store)


def test_key_is_renamed_and_recreated_in_one_transaction(store: Store) -> None:
    push = collection_call(0, "rpush", [b"a", *[b"item"] * 2000])
    store.write("atomic", [], [push, ("rename", 0, b"a", b"b"), push, push])
    assert (run(store, "llen", "a"), run(store, "llen", "b")) == (4000, 2000)
    check_pages(store)


def test_raw_copy_of_the_record_reads_as_missing(store: Store) -> None:
    fill(store, "h")
    record = store.read("get", 0, b"h")
    assert length_of(record) == 2000
    for key in (b"deleted", b"written"):
        store.write("set", 0, key, (record[0], record[1], record[HEADER_BYTES:]), None, "always")
    assert run(store, "hlen", "written") == 0 and run(store, "portion", "written", 0) is None
    store.write("delete", 0, b"deleted")
    assert run(store, "hset", "written", "f", "v") == 1 and run(store, "hlen", "h") == 2000
    check_pages(store)


@pytest.mark.parametrize("root", [b"", b"\xc1", b"\x05", b"\x92\x01\x02", b"\x93\x91\xc4\x00\x91\x00\x91\x01"])
def test_other_bytes_under_the_tag_are_refused(store: Store, root: bytes) -> None:
    run(store, "sadd", "s", "m")
    tag, head = store.read("get", 0, b"s")[0], store.read("get", 0, b"s")[HEADER_BYTES : HEADER_BYTES + 37]
    store.write("set", 0, b"s", (tag, 0, head + root if root else b"short"), None, "always")
    with pytest.raises(WrongType):
        run(store, "sadd", "s", "other")


@pytest.mark.slow
def test_a_full_store_evicts_whole_collections_and_keeps_the_popular_one(store_folder: Path) -> None:
    store = open_store(store_folder, small_options(max_bytes=2 * MIB))
    fill(store, "popular")
    for number in range(150):
        fill(store, f"h{number}")
        assert run(store, "hlen", "popular") == 2000
        assert store.read("status")["used_bytes"] < 2.1 * MIB
    lengths = [run(store, "hlen", f"h{number}") for number in range(150)]
    assert set(lengths) == {0, 2000} and lengths.count(2000) > 15
    check_pages(store)


def test_a_full_store_refuses_members_and_still_removes_them(store_folder: Path) -> None:
    store = open_store(store_folder, small_options(max_bytes=MIB))
    with pytest.raises(NoSpace):
        for _ in range(200):
            run(store, "rpush", "queue", *[b"x" * 100] * 100, flags=0)
    assert 0.9 * MIB < store.read("status")["used_bytes"] < 1.05 * MIB
    assert run(store, "ltrim", "queue", 0, 9) is True and run(store, "rpush", "queue", "x") == 11


def test_a_power_cut_keeps_what_is_not_evictable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(startup, "_FIRST_SLICE_RECORDS", 0)
    store = make(tmp_path)
    fill(store, "kept", flags=0)
    for key in ("cached", "written again"):
        fill(store, key)
    store.sync()
    run(store, "hdel", "kept", *(f"field{n:06}" for n in range(0, 2000, 2)))
    cut_power(store)
    assert run(store, "hlen", "kept") in (1000, 2000) and run(store, "hlen", "cached") == 0
    assert run(store, "hset", "written again", "f", "v") == run(store, "hlen", "written again") == 1
    while store.recover_slice():
        pass
    assert store.read("status")["records"] == 2
    check_pages(store)
    store.shutdown()


def spoil(store: Store, text: bytes) -> None:
    path = Path(store.folder.file(DATA_FILE))
    with path.open("r+b") as file:
        for found in re.finditer(text, path.read_bytes()):
            os.pwrite(file.fileno(), b"?", found.start())


def test_a_damaged_page_is_reported_and_the_key_can_be_deleted(tmp_path: Path) -> None:
    store = make(tmp_path, durability="none")
    fill(store, "h")
    spoil(store, b"field000777")
    with pytest.raises(DamagedStore, match="delete the key"):
        run(store, "hgetall", "h")
    assert store.write("delete", 0, b"h") and not page_rows(store)
    store.shutdown()


@pytest.mark.parametrize("is_damaged", [False, True])
def test_salvage_keeps_only_whole_collections(tmp_path: Path, is_damaged: bool, tiny_pages: None) -> None:
    store = make(tmp_path / "old")
    run(store, "zadd", "z", *(word for n in range(500) for word in (-n, f"m{n}")), flags=0)
    run(store, "rpush", "list", *range(500), flags=0, database=1)
    run(store, "sadd", "small", "m", flags=0)
    run(store, "sadd", "cached", *range(500))
    run(store, "hset", "h", *range(500), "field", "to be damaged", flags=0)
    store.shutdown()
    if is_damaged:
        spoil(store, b"to be damaged")
    report = salvage.salvage(store.path, str(tmp_path / "new"))
    assert (report.records, report.unreadable, report.exact) == (4 - is_damaged, is_damaged, not is_damaged)
    new = make(tmp_path / "new")
    assert (run(new, "zrank", "z", "m0"), run(new, "lindex", "list", 499, database=1)) == (499, b"499")
    assert (run(new, "scard", "small"), run(new, "hlen", "h")) == (1, 0 if is_damaged else 251)
    check_pages(new)
    new.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize("source", ["e123679"], indirect=True)
def test_pages_that_an_earlier_release_leaves_behind_are_freed(old: subprocess.Popen[str], tmp_path: Path) -> None:  # noqa: F811
    assert ask(old, "store.write('set', 0, b'plain', (1, 4, b'v'), 1, 'always')") == "True"
    store = make(tmp_path)
    for key in ("deleted", "overwritten", "renamed", "touched"):
        fill(store, key)
    fill(store, "cleared", database=1)
    for call in [
        ("delete", 0, b"deleted"),
        ("set", 0, b"overwritten", val(b"v"), None, "always"),
        ("rename", 0, b"renamed", b"deleted"),
        ("touch", 0, b"touched", 60_000),
        ("clear", 1, False),
        ("sweep", 500),
    ]:
        assert "Error" not in ask(old, f"store.write{call}")
    assert int(ask(old, "store.read('status')['used_bytes']")) == store.read("status")["used_bytes"]
    fill(store, "deleted", 1000)
    store._maintenance.tick()
    check_pages(store)
    assert [len(run(store, "hkeys", key)) for key in ("touched", "deleted", "renamed")] == [2000, 1000, 0]
    store.shutdown()


def test_a_stored_sample_of_format_1_opens(tmp_path: Path) -> None:
    shutil.unpack_archive(Path(__file__).with_name("collections-1.zip"), tmp_path)
    store = make(tmp_path)
    for size in (3, 600):
        names = [b"member %03d" % number for number in range(size)]
        assert run(store, "hgetall", f"hash{size}") == [(name, name[-3:]) for name in names]
        assert run(store, "smembers", f"set{size}") == run(store, "lrange", f"list{size}", 0, -1) == names
        pairs = [(name, 1.5 - number) for number, name in enumerate(names)]
        assert run(store, "zrevrange", f"zset{size}", 0, -1, "withscores") == pairs
        assert run(store, "zincrby", f"zset{size}", -1000, names[0]) == -998.5
    assert check_pages(store) == 2
    store.shutdown()
