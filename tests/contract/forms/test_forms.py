"""Every form of a call gives the result and the status, and leaves the records, that the table names."""

import asyncio
import contextlib
import enum
import uuid
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from django.core.cache.backends.base import default_key_func
from django.utils.safestring import mark_safe

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.backend.batch import METHODS
from django_keyspace.exceptions import LockLost
from django_keyspace.kyoto import KyotoTycoon, TokyoTyrant
from django_keyspace.store import forget_store, open_store
from django_keyspace.store.records.record import FLAGS_AT, HEADER_BYTES, TYPE_AT
from django_keyspace.testing.cluster import running_cluster
from tests.contract.conftest import _params
from tests.contract.engines import VALUE_BYTES_MAX, ClusterBesidePlace, EmbeddedPlace, Place
from tests.contract.forms import table
from tests.contract.forms.states import PREFIX, VERSION, About, Records, State, comparable, typed
from tests.contract.forms.table import DEFAULT, FAILED, GIVEN, OK, OLD, REFUSED, Later, LockRow, Row, call
from tests.contract.forms.ways import BLOCKS, FORMS, Outcome, OverridingCache, Way, general_ways, make_cache, ways_of
from tests.support.aliases import DATABASE

pytestmark = pytest.mark.contract


@contextlib.contextmanager
def _cluster(folder: Path) -> Iterator[Place]:
    with running_cluster(3, data=folder, value_bytes_max=VALUE_BYTES_MAX) as running:
        place = ClusterBesidePlace(running)
        yield place
        place._alias_state.engine.close()


@pytest.fixture(scope="module", params=_params(["embedded", "node"]))
def records(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, long_lived: Callable[[str], Place]
) -> Iterator[Records]:
    """One place for all rows, since making it costs more than a row."""
    if request.param == "embedded":
        folder = tmp_path_factory.mktemp("forms") / "store"
        yield Records(EmbeddedPlace(folder))
        forget_store(open_store(folder))
    elif request.param == "cluster":
        with _cluster(tmp_path_factory.mktemp("forms")) as place:
            yield Records(place)
    else:
        yield Records(long_lived(request.param))


@pytest.fixture(scope="module")
def runner(records: Records) -> Iterator[asyncio.Runner]:
    with asyncio.Runner() as made:
        yield made


@pytest.fixture(scope="module")
def ways(records: Records) -> list[Way]:
    """On a folder and a node, all ways. On the other places, only the reads that those add."""
    place = records.place
    reading_forms = ("blocking", "async", "batch")
    if place.reads_beside("session") is None:
        return general_ways(place)
    local = ways_of("local", make_cache(place), reading_forms)
    if place.nodes == 1:
        return local
    return local + ways_of("safe", make_cache(place, consistency="safe"), reading_forms)


# ------------------------------------------------------------------------------------------------ the cache


def _put_expired(records: Records, state: State) -> None:
    records.put(state)
    records.cache.set("k", 5, 0)


def _put_invalidated(records: Records, state: State) -> None:
    records.put(state)
    records.cache.set("k", "old", tags="outdated")
    records.cache.invalidate_tags("outdated")


def _put_unreadable(records: Records, state: State) -> None:
    records.put(state)
    records.json_cache.set("k", ["old"])


def _put_tagged(records: Records, state: State) -> None:
    records.put(state, tags="current")


def _equivalent_states(row: Row) -> list[Callable[[Records, State], None]]:
    """Return other ways to store a row's records, which must make no difference to its call."""
    if row.status is REFUSED:
        return []
    if row.before == table.NOTHING:
        # delete reports that it has removed a record, whatever was in it.
        return [_put_expired] if row.call.method == "delete" else [_put_expired, _put_invalidated, _put_unreadable]
    if row.before == table.TEXT and row.call.method != "append":  # a value with tags cannot be changed in place
        return [_put_tagged]
    return []


def _assert_outcome(outcome: Outcome, row: Row | LockRow, where: object) -> None:
    if isinstance(row.result, type):
        assert isinstance(outcome.result, type) and issubclass(outcome.result, row.result), where
    elif isinstance(row.result, About):
        assert outcome.result == row.result, where
    else:
        assert typed(outcome.result) == typed(row.result), where
    if row.status is not REFUSED:
        assert outcome.status is row.status, where


def _name(row: Row | LockRow) -> str:
    before = row.before if isinstance(row, LockRow) else [value for value, _ in row.before.values()]
    return f"{row.call!s:.70} on {before!s:.20}"


def _assert_row(records: Records, ways: list[Way], runner: asyncio.Runner, row: Row) -> None:
    offered = [way for way in ways if way.offers(row.call)]
    runs = [(Records.put, way) for way in offered]
    runs += [(put, way) for put in _equivalent_states(row) for way in offered if way.kind in ("plain", "local")]
    expected = comparable(row.before if row.after is None else row.after, is_expected=True)
    for put, way in runs:
        where = (way.kind, way.form, put.__name__)
        put(records, row.before)
        if row.call.method.startswith("dirty_"):
            records.place.settle()
        _assert_outcome(way.run(row.call, runner), row, where)
        assert comparable(records.left()) == expected, where


@pytest.mark.parametrize("row", table.CACHE, ids=_name)
def test_cache(records: Records, ways: list[Way], runner: asyncio.Runner, row: Row) -> None:
    _assert_row(records, ways, runner, row)


on_copies = pytest.mark.parametrize("records", _params(["node-beside", "cluster"]), indirect=True, scope="module")


@on_copies
@pytest.mark.parametrize("row", [*table.READS, *table.LISTINGS], ids=_name)
def test_lease_and_local_reads(records: Records, ways: list[Way], runner: asyncio.Runner, row: Row) -> None:
    _assert_row(records, ways, runner, row)


@pytest.mark.parametrize("method", ["dirty_get", "dirty_count", "dirty_list_keys", "dirty_list_key_values"])
def test_a_dirty_read_sends_its_limit(records: Records, monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    cache = make_cache(records.place)
    send = Mock(wraps=cache._send_operation)
    monkeypatch.setattr(cache, "_send_operation", send)
    getattr(cache, method)("k", max_staleness_ms=60_000)
    assert send.call_args_list[0].args[:4] == ("at", "dirty", 0, 60_000)


def test_every_method_of_a_block_has_a_row() -> None:
    in_table = {getattr(KeyspaceCache, row.call.method) for row in table.CACHE}
    assert {name for name in METHODS if getattr(KeyspaceCache, name) not in in_table} == set()


@on_copies
def test_local_reads_come_from_the_copy(records: Records, ways: list[Way], runner: asyncio.Runner) -> None:
    """Otherwise the rows would compare a node's answers with themselves."""
    records.put(table.TEXT)
    records.place.settle()
    for way in ways:
        reads = records.place.reads_beside("session")
        assert way.run(call.get("k"), runner) == ("old", OK)
        is_safe_read = way.form == "batch" and records.place.nodes > 1  # which a member's copy cannot answer
        if way.kind == "local" and not is_safe_read:
            assert records.place.reads_beside("session") > reads, way.form


def test_an_unreadable_item_fails_like_a_missing_one(records: Records, ways: list[Way], runner: asyncio.Runner) -> None:
    records.put(table.NOTHING)
    records.json_cache.hset("hash", "a", ["old"])
    records.json_cache.rpush("list", ["old"])
    for way in ways:
        assert way.run(call.hget("hash", "a", "default"), runner) == ("default", FAILED), way
        assert way.run(call.lindex("list", 0), runner) == (None, FAILED), way


def test_a_revision_permits_one_swap(records: Records, ways: list[Way], runner: asyncio.Runner) -> None:
    for way in ways:
        records.put(table.TEXT)
        value, revision = way.run(call.get_with_revision("k"), runner).result
        swap = call.cas("k", None, "new", revision=revision)
        assert (value, way.run(swap, runner), way.run(swap, runner)) == ("old", (True, OK), (False, FAILED)), way


@pytest.mark.parametrize(
    "made",
    [
        call.set("k", "new", tags="t"),
        call.set("k", "new", nx=True, tags="t"),
        call.add("k", "new", tags="t"),
        call.set_many({"k": "new"}, tags="t"),
        call.get_or_set("k", "new", tags="t"),
        call.get_or_set("k", "new", lock=True, tags="t"),
    ],
    ids=str,
)
def test_a_write_stores_its_tags(records: Records, ways: list[Way], runner: asyncio.Runner, made: table.Call) -> None:
    for way in ways:
        if way.offers(made):
            records.put(table.NOTHING)
            way.run(made, runner)
            assert comparable(records.left()) == comparable(table.k("new", DEFAULT), is_expected=True), way
            assert way.cache.tags_of("k", VERSION) == ["t"], way


@pytest.mark.parametrize("options", [{}, {"tags": "t"}, {"lock": True}, {"stale_timeout": 60}], ids=str)
def test_get_or_set_keeps_to_its_version(
    records: Records, ways: list[Way], runner: asyncio.Runner, options: dict[str, Any]
) -> None:
    for way in ways:
        if way.cache.version != VERSION and way.form not in BLOCKS:
            records.put(table.NOTHING)
            way.cache.set("k", "of the alias's version", tags="t")
            assert way.run(call.get_or_set("k", "first", **options), runner).result == "first", way
            assert way.run(call.get_or_set("k", pytest.fail, **options), runner).result == "first", way


def test_an_expiry_of_a_key_can_be_removed(records: Records, ways: list[Way], runner: asyncio.Runner) -> None:
    for way in ways:
        for removal in (call.remove_expiry("k"), call.clear_expiries()):
            records.put(table.FOREVER)
            records.cache.set_expiry("k", GIVEN)
            assert (way.run(removal, runner), records.left()) == ((1, OK), table.FOREVER), way


def test_clear_deletes_durable_records_only_if_asked(records: Records, ways: list[Way], runner: asyncio.Runner) -> None:
    durable = make_cache(records.place, evictable=False)
    for way in ways:
        records.put({"j": table.OTHER})
        durable.set("k", "old", None)
        assert (way.run(call.clear(), runner), records.left()) == ((1, OK), table.FOREVER), way
        assert (way.run(call.clear(everything=True), runner), records.left()) == ((1, OK), {}), way


@pytest.mark.parametrize("kind", ["batch", "atomic"])
def test_a_block_keeps_its_own_status(records: Records, kind: str) -> None:
    records.put(table.NOTHING)
    with getattr(records.cache, kind)() as block:
        reply = block.get("k")
    assert (reply.status, records.cache.last_status) == (FAILED, OK)


# ------------------------------------------------------------------------------------------------ bulk and single calls


class Key(str, enum.Enum):  # noqa: UP042 - unlike that of a StrEnum, a member's text is not its value
    PRICES = "prices"


class Number(enum.IntEnum):
    ONE = 1


KEYS = [
    *("plain", "\u00fc", "a b", "a\n", "\x7f", "~", 5, 1.5, uuid.UUID(int=1)),
    *(Key.PRICES, Number.ONE, enum.StrEnum("Same", ["a"]).a, mark_safe("safe")),
    *("x" * length for length in (246, 247)),  # with the prefix, the longest without a warning, and the next
]
VALUES = ["", "text", "\u00fc", "\ud800", "x" * 99, "x" * 100, b"x", 1, True, None, Key.PRICES, mark_safe("safe")]


def _same_key(key: str, prefix: str, version: int) -> str:
    return default_key_func(key, prefix, version)


def _with_warnings(way: Way, made: table.Call, runner: asyncio.Runner) -> tuple[Any, int]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        result = way.run(made, runner).result
    return result, len(caught)


@pytest.mark.parametrize("key", KEYS, ids=lambda key: f"{key!r:.30}")
def test_bulk_calls_make_keys_as_single_calls_do(records: Records, runner: asyncio.Runner, key: Any) -> None:
    place = records.place
    stored_key = default_key_func(key, PREFIX, VERSION).encode()
    other_key = default_key_func("other", PREFIX, VERSION).encode()
    ways = [
        *ways_of("plain", make_cache(place), FORMS),
        Way("django-redis", "blocking", make_cache(place, DjangoRedisCache)),
        Way("subclass", "blocking", make_cache(place, OverridingCache)),
        Way("KEY_FUNCTION", "blocking", make_cache(place, params={"KEY_FUNCTION": _same_key})),
    ]
    for way in ways:
        records.put(table.NOTHING)
        _, warned = _with_warnings(way, call.set(key, "single"), runner)
        assert set(records.stored()) == {stored_key}, way
        assert _with_warnings(way, call.get_many([key, "other"]), runner) == ({key: "single"}, warned), way
        assert _with_warnings(way, call.set_many({"other": "x", key: "bulk"}), runner)[1] == warned, way
        assert set(records.stored()) == {stored_key, other_key}, way
        assert _with_warnings(way, call.get(key), runner) == ("bulk", warned), way
        assert _with_warnings(way, call.delete_many([key]), runner)[1] == warned, way
        assert set(records.stored()) == {other_key}, way


@pytest.mark.parametrize("value", VALUES, ids=lambda value: f"{value!r:.30}")
def test_bulk_calls_store_values_as_single_calls_do(records: Records, value: Any) -> None:
    for options in ({}, {"compressor": "zlib", "compress_min_bytes": 100}, {"evictable": False}):
        cache = make_cache(records.place, **options)
        records.put(table.NOTHING)
        cache.set("single", value)
        cache.set_many({"alike": value, "too": value})
        cache.set_many({"mixed": value, "with": 5})
        cache.delete("with")
        contents = {(one[TYPE_AT], one[FLAGS_AT], one[HEADER_BYTES:]) for one in records.stored().values()}
        assert len(contents) == 1, options
        found = [cache.get("alike"), *cache.get_many(["single", "mixed"]).values()]
        assert [(type(one), one) for one in found] == [(type(value), value)] * 3, options


# ------------------------------------------------------------------------------------------------ locks


@pytest.mark.parametrize("row", table.LOCKS, ids=_name)
def test_lock(records: Records, ways: list[Way], runner: asyncio.Runner, row: LockRow) -> None:
    for way in ways:
        if way.form not in ("blocking", "async"):
            continue
        version = None if way.cache.version == VERSION else VERSION
        locks = {"this": way.cache.lock("job", DEFAULT, version=version), "another": records.cache.lock("job")}
        records.put(table.NOTHING)
        if row.before in ("this", "lost"):
            assert locks["this"].acquire()
        if row.before in ("another", "lost"):
            records.cache.delete("lock:job")
            assert locks["another"].acquire()
        records.cache.touch("lock:job", OLD)
        _assert_outcome(way.run(row.call, runner, locks["this"]), row, way)
        if row.call.method == "release":
            with pytest.raises(LockLost, match="has not been acquired"):
                locks["this"].token  # noqa: B018
        holders = [name for name, lock in locks.items() if lock.owned()]
        assert (holders or ["nobody"], records.cache.ttl("lock:job")) == ([row.holder], About(row.timeout)), way


# ------------------------------------------------------------------------------------------------ the Kyoto clients


def _tycoon(records: Records, state: State) -> KyotoTycoon:
    records.put(table.NOTHING)
    db = KyotoTycoon(records.place.location(), default_db=DATABASE)
    for key, (value, timeout) in state.items():
        db.set(key, value, expire_time=timeout)
    return db


@pytest.mark.parametrize("name", table.KYOTO)
def test_expiry_of_a_tycoon(records: Records, name: str) -> None:
    row = table.KYOTO[name]
    for expiry, ttl in table.KYOTO_EXPIRIES:
        db = _tycoon(records, row.before)
        row.write(db, expiry() if isinstance(expiry, Later) else expiry)
        assert (db.get("k"), db.ttl("k")) == (None if ttl is None else row.value, ttl), expiry
    db = _tycoon(records, row.before)
    row.write(db, 0)
    left_s = db.ttl("k")
    if row.zero_is_never:
        assert left_s == -1
    else:  # at the end of this second
        assert left_s is None or 0 <= left_s <= 1


@pytest.mark.parametrize(
    ("made", "ttl"),
    [
        (call.set("k", 1), -1),
        (call.set_bulk({"k": 1}), -1),
        (call.incr("k"), About(GIVEN)),
        (call.incr_double("k"), About(GIVEN)),
        (call.append("k", "x"), About(GIVEN)),
        (call.addshl("k", "x", 1), About(GIVEN)),
    ],
    ids=str,
)
def test_expiry_that_a_tyrant_leaves(records: Records, made: table.Call, ttl: Any) -> None:
    db = _tycoon(records, table.k(5, GIVEN))
    getattr(TokyoTyrant(records.place.location(), default_db=DATABASE), made.method)(*made.args)
    assert db.ttl("k") == ttl
