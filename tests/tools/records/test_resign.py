"""Rotating SECRET_KEY: the command, the deploy checks and the health check."""

import itertools
import json
from contextlib import closing
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import cache, caches

from django_keyspace.backend import KeyspaceCache
from django_keyspace.checks.stores import check_stores
from django_keyspace.exceptions import NoSpace, UnreadableRecord
from django_keyspace.kyoto import KT_PICKLE, KyotoTycoon
from django_keyspace.testing import running_node
from django_keyspace.tools.records import signatures
from tests.management.conftest import Place, alias_at, run

pytestmark = pytest.mark.node
OLD, NEW = "o" * 50, "n" * 50
VALUES = {"order": {"item": "pear"}, "compressed": ["x" * 5000], "number": 7}


class SiteCache(KeyspaceCache):
    pass


def warned() -> list[str | None]:
    return [message.id for message in check_stores()]


def test_a_rotation_loses_nothing(place: Place, settings: Any) -> None:
    records = alias_at(place.location, compressor="zlib") | {"BACKEND": f"{__name__}.SiteCache", "KEY_PREFIX": "shop"}
    settings.CACHES = {"default": alias_at(place.location, evictable=True), "records": records}
    settings.SECRET_KEY = OLD
    cache.set("page", [1])
    caches["records"].set_many(VALUES)
    caches["records"].set("timed", [2], 7200, version=5)
    caches["records"].set_expiry("timed", 3600, version=5)
    assert warned() == []

    settings.SECRET_KEY = NEW
    status = run("keyspace_status", "--check")
    assert warned() == ["keyspace.W022"] and status.code == 1 and "cannot read 3 records" in status.out
    assert run("keyspace_status", "--check", "--alias", "default").code == 0
    assert "SECRET_KEY_FALLBACKS" in str(run("keyspace_resign").error)
    with pytest.raises(UnreadableRecord):  # what no key verifies is never signed
        caches["records"].get("order")

    settings.SECRET_KEY_FALLBACKS = ["another", OLD]
    assert "records: 3 records would be" in run("keyspace_resign", "--dry-run").out
    assert warned() == ["keyspace.W021"] and not signatures.count_signatures("records", -1).is_complete
    assert run("keyspace_resign").out == "default: 1 record re-signed.\nrecords: 3 records re-signed.\n"
    assert "SESSION_COOKIE_AGE" in run("keyspace_resign").err

    settings.SECRET_KEY_FALLBACKS = []
    assert warned() == [] and run("keyspace_status", "--check").code == 0
    assert cache.get("page") == [1] and caches["records"].get_many(VALUES) == VALUES
    assert caches["records"].get("timed", version=5) == [2] and caches["records"].ttl("timed", version=5) <= 3600
    caches["records"].remove_expiry("timed", version=5)
    assert 3600 < caches["records"].ttl("timed", version=5) <= 7200


def test_records_of_a_kyoto_client(settings: Any) -> None:
    settings.SECRET_KEY = OLD
    with (
        running_node() as node,
        closing(
            KyotoTycoon("127.0.0.1", int(node.address.rpartition(":")[2]), serializer=KT_PICKLE, default_db=2)
        ) as client,
    ):
        client.set("credit", Decimal("9.50"))
        settings.SECRET_KEY = NEW
        assert "cannot read 1 record" in str(run("keyspace_resign", "--location", node.address).error)
        settings.SECRET_KEY_FALLBACKS = [OLD]
        assert "1 record re-signed" in run("keyspace_resign", "--location", node.address).out
        settings.SECRET_KEY_FALLBACKS = []
        assert client.get("credit") == Decimal("9.50")


def test_concurrent_writes_win(settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.CACHES, settings.SECRET_KEY = {"default": alias_at(tmp_path)}, OLD
    cache.set_many({"set": [1], "deleted": [1], "touched": [1]})
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = NEW, [OLD]

    def write_first(*arguments: Any) -> Any:
        monkeypatch.undo()
        cache.set("set", [2])
        cache.delete("deleted")
        cache.touch("touched", 600)
        return signatures.write_all(*arguments)

    monkeypatch.setattr(signatures, "write_all", write_first)
    assert run("keyspace_resign").error is None
    settings.SECRET_KEY_FALLBACKS = []
    assert cache.get_many(["set", "deleted", "touched"]) == {"set": [2], "touched": [1]}


def write_after_reads(monkeypatch: pytest.MonkeyPatch, write: Any, every: int) -> None:
    """Let the site write between the command's reads of a collection and its next step."""
    read, turns = signatures.read_portion, itertools.count()

    def read_then_write(*arguments: Any) -> Any:
        found = read(*arguments)
        if next(turns) % every:
            write(arguments[1].removeprefix(b":1:").decode())
        return found

    monkeypatch.setattr(signatures, "read_portion", read_then_write)


def test_busy_collections_are_finished(settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.CACHES, settings.SECRET_KEY = {"default": alias_at(tmp_path)}, OLD
    cache.rpush("events", *["text"] * 2500)
    cache.rpush("jobs", *[[number] for number in range(2500)])
    cache.hset("carts", mapping={number: [number] for number in range(1500)})
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = NEW, [OLD]
    write_after_reads(monkeypatch, lambda key: cache.hset(key, 0, ["new"]) if key == "carts" else cache.lpop(key), 3)
    assert run("keyspace_resign").out == "default: 2 records re-signed.\n"
    settings.SECRET_KEY_FALLBACKS = []
    jobs = cache.lrange("jobs", 0, -1)
    assert len(jobs) > 2400 and jobs == [[number] for number in range(2500 - len(jobs), 2500)]
    assert cache.hgetall("carts") == {str(number): [number or "new"] for number in range(1500)}


def test_a_key_that_cannot_be_finished_is_listed(
    settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.CACHES, settings.SECRET_KEY = {"default": alias_at(tmp_path)}, OLD
    cache.rpush("jobs", [1])
    cache.set_many({f"session:{number}": [number] for number in range(1500)})
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = NEW, [OLD]
    write_after_reads(monkeypatch, lambda key: cache.rpush(key, "text"), 10**9)
    ran = run("keyspace_resign")
    assert "1,500 records re-signed" in ran.out and "keep the old key.\n  b':1:jobs' kept changing" in str(ran.error)
    settings.SECRET_KEY_FALLBACKS = []
    assert cache.get("session:999") == [999] and "b':1:jobs'" in str(run("keyspace_resign").error)


def test_a_full_store_says_to_keep_the_old_key(settings: Any, tmp_path: Path) -> None:
    settings.CACHES, settings.SECRET_KEY = {"default": alias_at(tmp_path, max_bytes=2**20)}, OLD
    with pytest.raises(NoSpace):
        for number in range(2000):
            cache.set(number, [bytes(1000)])
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = NEW, [OLD]
    assert "keep the old key" in str(run("keyspace_resign").error) and warned() == ["keyspace.W021"]


def test_an_outage_and_an_unused_folder(settings: Any, tmp_path: Path) -> None:
    stopped = alias_at(f"keyspace+unix://{tmp_path}/node.sock", on_error="miss")
    settings.CACHES = {"default": alias_at(tmp_path / "unused"), "stopped": stopped}
    assert warned() == []
    settings.SECRET_KEY_FALLBACKS = [OLD]
    assert warned() == ["keyspace.W021"] and "'stopped' was not re-signed" in str(run("keyspace_resign").error)
    for words in ((), ("--location", tmp_path / "unused")):
        assert "first uses this cache" in str(run("keyspace_status", *words).error) and not list(tmp_path.iterdir())


def test_a_folder_that_refuses_to_open(settings: Any, tmp_path: Path) -> None:
    folder = tmp_path / "store"
    settings.CACHES = {"default": alias_at(folder, durability="none")}
    cache.set("invoice", 1)
    run("keyspace_backup", "--to", tmp_path / "backup")
    cache.shutdown()
    state = folder / "keyspace.json"
    state.write_text(json.dumps(json.loads(state.read_text()) | {"clean": False, "boot_id": "earlier"}))
    [message] = check_stores()
    assert message.id == "keyspace.W020" and "keyspace_salvage" in message.msg
    settings.CACHES = {"default": alias_at(tmp_path / "sound"), "records": settings.CACHES["default"]}
    cache.set("page", 1)
    status = run("keyspace_status", "--check")
    assert status.code == 1 and "'records' cannot be read" in status.out and "keyspace_salvage" in status.out
    for words in (("--alias", "records"), ("--location", folder), ("--data", folder)):
        assert f"mv {folder} {folder}.old" in str(run("keyspace_restore", tmp_path / "backup", *words).error)


def test_an_item_with_an_unknown_signature_is_not_signed(settings: Any, tmp_path: Path) -> None:
    settings.CACHES, settings.SECRET_KEY = {"default": alias_at(tmp_path)}, "another site's key"
    cache.hset("carts", "foreign", [1])
    settings.SECRET_KEY = OLD
    cache.hset("carts", "own", [2])
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = NEW, [OLD]
    run("keyspace_resign")
    settings.SECRET_KEY_FALLBACKS = []
    assert cache.hget("carts", "own") == [2]
    settings.SECRET_KEY = "another site's key"
    assert cache.hget("carts", "foreign") == [1]
