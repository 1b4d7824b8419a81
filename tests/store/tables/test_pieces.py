"""Large evictable values in pieces. The contract and the stateful tests run every operation on them."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.operations import UNCHANGED
from django_keyspace.store import Store, open_store
from django_keyspace.store.files.folder import DATA_FILE
from django_keyspace.store.reads import queries
from django_keyspace.store.records.record import FINGERPRINT_BYTES, HEADER_BYTES
from django_keyspace.store.records.tag_records import CHECK_TAGS, LOG_KEY
from django_keyspace.store.repair.checksums import damaged_keys
from django_keyspace.store.repair.damaged_file import DamagedFile
from django_keyspace.store.stats.size_by_prefix import survey
from django_keyspace.store.tables import deduplication, pieces
from tests.store.files.helpers import make as make_folder
from tests.store.helpers import got, page_rows, put
from tests.store.logged import Make, once, session_id, set_call, write
from tests.store.logged import make as make

PAGE = bytes(range(251)) * 80


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    store = make_folder(tmp_path)
    yield store
    store.shutdown()


@pytest.mark.parametrize(
    ("size_bytes", "rows"),
    [(pieces.WHOLE_BYTES_MAX, 0), (pieces.WHOLE_BYTES_MAX + 1, 3), (3 * pieces.PIECE_BYTES, 4), (len(PAGE), 6)],
)
def test_a_value_comes_back_whole(store: Store, size_bytes: int, rows: int) -> None:
    put(store, b"k", PAGE[:size_bytes])
    assert got(store, b"k") == PAGE[:size_bytes] and len(page_rows(store)) == rows
    assert survey(store, lambda: None).rows()[0]["bytes"] == 1 + HEADER_BYTES + size_bytes


def test_what_earlier_releases_must_read_stays_whole(store: Store) -> None:
    put(store, b"k", PAGE)
    put(store, b"k", PAGE, kept=True)
    put(store, LOG_KEY, PAGE)
    assert not page_rows(store)


def test_touching_renaming_and_revalidating_read_no_piece(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    put(store, b"k", PAGE)
    held = store.read("get", 0, b"k")[:FINGERPRINT_BYTES]
    with monkeypatch.context() as patch:
        patch.delattr(pieces, "read_rows")
        assert store.read("get", 0, b"k", held) == UNCHANGED
        assert store.write("touch", 0, b"k", 600_000) and store.write("rename", 0, b"k", b"new")
    assert store.read("get", 0, b"new", held)[HEADER_BYTES:] == PAGE


@pytest.mark.parametrize("tags", [None, "t"])
def test_the_fast_path_for_a_held_value_answers_as_joining_it_does(
    store_folder: Path, monkeypatch: pytest.MonkeyPatch, tags: str | None
) -> None:
    cache = KeyspaceCache(str(store_folder), {})
    cache.set("k", PAGE, tags=tags)
    store = open_store(store_folder)
    fingerprint = store.read("get", 0, b":1:k")[:FINGERPRINT_BYTES]
    for _ in range(2):
        for held in (fingerprint, CHECK_TAGS + fingerprint, bytes(FINGERPRINT_BYTES)):
            fast = store.read("get", 0, b":1:k", held)
            with monkeypatch.context() as patch:
                patch.setattr(queries, "_held_start", lambda held, record: None)
                assert fast == store.read("get", 0, b":1:k", held)
        cache.invalidate_tags("t")


def test_a_popular_value_is_joined_once(store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cache = KeyspaceCache(str(store_folder), {"OPTIONS": {"read_cache_bytes": 123_456}})
    for value in (PAGE, PAGE + b"changed"):
        assert cache.set("k", value) and cache.get("k") == value
        with monkeypatch.context() as patch:
            patch.delattr(pieces, "read_rows")
            assert cache.get("k") == cache.get_many(["k"])["k"] == value


@pytest.mark.parametrize("row", [1, 3, 5])
@pytest.mark.parametrize("is_lost", [True, False], ids=["lost", "overwritten"])
def test_a_damaged_piece_makes_a_miss(store_folder: Path, row: int, is_lost: bool) -> None:
    cache = KeyspaceCache(str(store_folder), {})
    assert cache.set("k", PAGE) and cache.set("other", PAGE)
    store = open_store(store_folder)
    key, environment = page_rows(store)[1 + row], store._opened()
    with environment.guard_writes(), environment.begin(environment.pages, write=True) as txn:
        assert txn.delete(key) if is_lost else txn.put(key, bytes(len(txn.get(key))))
    with DamagedFile(str(store_folder / DATA_FILE)) as file:
        assert damaged_keys(file) == ([(0, b":1:k")], True)
    assert cache.get_many(["k", "other"]) == {"other": PAGE}
    assert cache.add("k", 1) and cache.delete("other") and not page_rows(store)


@pytest.mark.parametrize("size_bytes", [0, len(PAGE) - 1, 2**64 - 1])
def test_a_stub_with_a_wrong_size_is_not_resolved(store: Store, size_bytes: int) -> None:
    put(store, b"k", PAGE)
    stub = store.read("get", 0, b"k", b"", False)
    payload = stub[HEADER_BYTES:].replace(len(PAGE).to_bytes(8, "little"), size_bytes.to_bytes(8, "little"))
    store.write("set", 0, b"forged", (stub[0], stub[1], payload), None, "always")
    assert store.write("remove", 0, b"forged")[HEADER_BYTES:] == payload and got(store, b"k") == PAGE


def test_a_large_result_is_kept_in_pieces_until_it_is_acknowledged(make: Make) -> None:
    store = make()

    def row_sizes() -> list[int]:
        return store.read_transaction("test", lambda txn, found: [len(data) for _, data in txn.cursor(found.sessions)])

    _, first, second = write(
        store, set_call(b"k", PAGE), once(("remove", 0, b"k")), once(("remove", 0, b"k"), again=True)
    )
    assert first == second and first[HEADER_BYTES:] == PAGE and max(row_sizes()) == pieces.PIECE_BYTES
    write(store, ("once", session_id(), 2, 2, False, set_call(b"k"), None))
    assert len(row_sizes()) == 1


def test_a_store_of_format_1(store: Store, tmp_path: Path) -> None:
    shutil.unpack_archive(Path(__file__).with_name("pieces-1.zip"), tmp_path)
    assert got(store, b"page") == PAGE and len(page_rows(store)) == 6
    session = got(store, b"session")
    result = store.read_transaction("test", lambda txn, found: deduplication.kept_answer(txn, found, session, 1))
    assert result[HEADER_BYTES:] == PAGE
