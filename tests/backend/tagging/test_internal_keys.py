"""No listing, search or count of keys shows the records of tags."""

import itertools
from io import StringIO
from typing import Any

import pytest
from django.core.cache import cache
from django.core.management import call_command

from django_keyspace import keyspace
from django_keyspace.kyoto import KT_NONE, KyotoTycoon, TokyoTyrant
from django_keyspace.operations import AFTER
from django_keyspace.operations.range_scans import RangeCount, RangeScan
from django_keyspace.store.records import key_walk
from django_keyspace.store.records.tag_records import LOG_KEY, RESERVED_PREFIX
from django_keyspace.store.stats.slow_calls import note_in_folder

KEYS = [":1:offer", ":1:plain"]


@pytest.fixture(autouse=True)
def _tagged(settings: Any, location: str) -> None:
    settings.CACHES = {"default": {"BACKEND": "django_keyspace.backend.DjangoRedisCache", "LOCATION": location}}
    cache.get_or_set("offer", lambda: "3 pears", tags=["prices", "pears"])
    cache.set("plain", 1)
    assert reserved() == 3


def execute(*call: Any) -> Any:
    return cache._alias_state.engine.execute(*call)


def reserved() -> int:
    return execute("count", 0, RESERVED_PREFIX, b"", False, True, 0)[0]


def command(*words: str) -> str:
    call_command(*words, stdout=(out := StringIO()))
    return out.getvalue()


def test_listings_and_counts_pass_over_them_from_any_start_in_both_directions() -> None:
    binary = [b"\xff", b"\xfftags", b"\xfftags;", b"\xff\xff"]
    for key in binary:
        execute("set", 0, key, (1, 4, b"value"), None, "always")
    stored = sorted([*map(str.encode, KEYS), *binary])
    starts = [b"", b":1:p", b"\xfftags", RESERVED_PREFIX, LOG_KEY, b"\xfftags;", b"\xff\xff\xff"]
    for prefix, start, forward in itertools.product([b"", b"\xff", b"\xfft"], starts, [True, False]):
        beyond = [key for key in stored if not start or (key > start if forward else key < start)]
        expected = sorted((key for key in beyond if key.startswith(prefix)), reverse=not forward)
        for with_values in (False, True):
            scan = RangeScan(0, prefix, start, AFTER, forward=forward, with_values=with_values, page_rows=3)
            rows = [row for call in scan for row in scan.take(execute(*call))]
            assert [row[0] if with_values else row for row in rows] == expected
        total = RangeCount(0, prefix, start, AFTER, forward=forward)
        for call in total:
            total.take(execute(*call))
        assert total.number == len(expected)
    assert cache.status()["records"] == len(stored)


def test_the_redis_commands() -> None:
    client = cache.client.get_client()
    assert client.keys() == list(client.scan_iter()) == [key.encode() for key in KEYS]
    assert client.dbsize() == 2


@pytest.mark.node
@pytest.mark.parametrize("location", ["node"], indirect=True)
def test_the_keyspace_api(location: str) -> None:
    client = keyspace.Client([location.removeprefix("keyspace://").removesuffix("/0")])
    assert client.count() == 2
    assert list(client.list_keys(forward=False)) == KEYS[::-1]


def test_the_kyoto_apis(location: str) -> None:
    tycoon, tyrant = KyotoTycoon(location, serializer=KT_NONE), TokyoTyrant(location, serializer=KT_NONE)
    for each in (tycoon, tyrant):
        assert list(each.keys()) == each.match_regex("") == sorted(each.match_similar("x", 99)) == KEYS
        assert len(each) == 2
    assert int(tycoon.report()["db_total_count"]) == 2


def test_commands_do_not_count_them_but_clear_them(location: str) -> None:
    top = command("keyspace_top", "--json", "--seconds", "0.01")
    assert ":1:" in top and "tags" not in top.replace(location, "")
    assert command("keyspace_clear", "--database", "0", "--yes") == "2 records deleted.\n" and not reserved()
    cache.invalidate_tags("prices")
    assert (
        reserved()
        and command("keyspace_clear", "--database", "0", "--yes") == "0 records deleted.\n"
        and not reserved()
    )


@pytest.mark.parametrize("location", ["embedded"], indirect=True)
def test_a_folders_slow_log_names_none(location: str) -> None:
    note_in_folder(location, [("get_many", 0, [b"slow", LOG_KEY])], 1.0)
    shown = command("keyspace_slowlog")
    assert " slow " in shown and "tags" not in shown and "more" not in shown


@pytest.mark.parametrize("location", ["embedded"], indirect=True)
def test_status_reuses_a_long_count_until_the_database_has_changed_much(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_walk, "RESERVED_EXACT_MAX", 100)
    monkeypatch.setattr(key_walk, "_REUSE_MS", 600_000)
    cache.set("many", 1, tags=map(str, range(500)))
    assert cache.status()["records"] == 3
    with monkeypatch.context() as patched:
        patched.delattr(key_walk, "count_keys")
        cache.set("more", 1)
        assert cache.status()["records"] == 4
    cache.invalidate_tags(*map(str, range(50)))
    assert cache.status()["records"] == 4
