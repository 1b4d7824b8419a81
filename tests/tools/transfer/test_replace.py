"""``keyspace_restore --replace``: a store in use returns to a backup, and a second run repairs an interrupted one."""

import contextlib
import itertools
import os
import random
import threading
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import cache, caches
from django.db import IntegrityError, models

from django_keyspace import kv
from django_keyspace.backend.locks import TOKEN_COUNTER
from django_keyspace.client.embedded import EmbeddedEngine
from django_keyspace.exceptions import NoConnection, NoSpace, UnreadableRecord
from django_keyspace.operations import MODELS_BASE, WRITES
from django_keyspace.store.records.store_mark import MARK_KEY
from django_keyspace.testing import running_node
from django_keyspace.tools.transfer.record_pages import Database, fingerprint
from tests.management.conftest import Place, alias_at, run
from tests.management.moves import forget_models, member_model, succeed, token
from tests.management.samples import fill

__all__ = ["forget_models"]
pytestmark = pytest.mark.node


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    return tmp_path / "night.keyspace"


def state(execute: Any) -> dict[tuple[int, bytes], bytes]:
    """Everything but the store's mark and the counters of ids and tokens, which never go back."""
    return {
        (database, key): fingerprint(record)
        for database in (0, 1, 2, MODELS_BASE)
        for key, record in Database(execute, database).rows()
        if (database, key) != TOKEN_COUNTER and key != MARK_KEY and not key.startswith(b"smoves.")
    }


def state_of_cache() -> dict[tuple[int, bytes], bytes]:
    return state(cache._alias_state.engine.execute)


def replace(backup: Path, *words: object) -> Any:
    return run("keyspace_restore", backup, "--replace", "--yes", "--json", *(words or ("--alias", "default"))).json


def members_of_last_night(backup: Path) -> tuple[Any, Any]:
    """Back up some members, then change them in every way. Returns their manager and the state in the backup."""
    members = member_model().objects
    ann, bob, cat, _ = (members.create(email=name) for name in ("ann", "bob", "cat", "dan"))
    cache.set_many({"kept": 1, "changed": 2, "deleted": 3})
    succeed("keyspace_backup", "--to", backup)
    saved = state_of_cache()
    cat.delete()
    members.create(email="cat", plan="gold")
    for member, email in ((ann, "swap"), (bob, "ann"), (ann, "bob")):
        member.email = email
        member.save()
    cache.set_many({"changed": 0, "new": 4})
    cache.delete("deleted")
    return members, saved


def test_whole_store_is_restored(place: Place, backup: Path) -> None:
    fill(place)
    whole = place.location.removesuffix("/0")
    succeed("keyspace_backup", "--location", whole, "--to", backup)
    saved, execute = state(place.engine.execute), place.engine.execute
    place.put("key 001", "changed")
    place.put("cached", "x")  # differs only in its flags
    place.put("new", "x", database=1)
    execute("delete", 2, b"other")
    execute("touch", 0, b"short", None)
    execute("set", MODELS_BASE, b"another object", (1, 0, b"1"), None, "always")
    execute("remove_expiry", 0, b"to come")
    execute("set_expiry", 0, b"key 002", 60_000)
    execute("set_expiry", 0, b"unborn", 60_000)
    untouched = execute("get", 0, b"key 003")
    assert replace(backup, "--location", whole)["deleted"] == 2
    assert state(execute) == saved and execute("get", 0, b"key 003") == untouched
    assert [execute("remove_expiry", 0, key) for key in (b"to come", b"named", b"key 002", b"unborn")] == [1, 1, 0, 0]
    assert execute("ttl", 0, b"named") > 3_600_000


def test_objects_are_restored_and_ids_are_not_reused(place: Place, backup: Path, settings: Any) -> None:
    settings.CACHES = {"default": alias_at(place.location)}
    members, saved = members_of_last_night(backup)
    assert replace(backup)["warnings"] == []
    assert state_of_cache() == saved
    assert members.get(email="cat").pk == 3 and not members.filter(plan="gold").exists()
    assert members.create(email="eve").pk > 5
    succeed("keyspace_check_models", "moves")


def test_running_clients_notice(place: Place, backup: Path, settings: Any) -> None:
    settings.CACHES = {"default": alias_at(place.location)}
    night, day = (random.Random(seed).randbytes(200_000) for seed in (1, 2))  # large enough for the read cache
    cache.set("page", night)
    old_revision = cache.get_with_revision("page")[1]
    with cache.lock("released", timeout=600):
        succeed("keyspace_backup", "--to", backup)
    cache.set("page", day)
    assert cache.get("page") == cache.get("page") == day
    revision = cache.get_with_revision("page")[1]
    with cache.lock("held", timeout=600) as held:
        before = token()
        replace(backup)
        assert held.owned() and not cache.lock("released").locked()
    assert cache.get("page") == night and token() > before
    assert cache.get_with_revision("page")[1] > revision > old_revision


def test_a_model_newer_than_the_backup_is_emptied(backup: Path, settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "store")}
    cache.set("key", 1)
    succeed("keyspace_backup", "--to", backup)
    members = member_model().objects
    members.create(email="ann")
    replace(backup)
    assert members.count() == 0 and members.create(email="ann").pk == 2


def test_an_index_newer_than_the_backup_is_not_trusted(backup: Path, settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "store")}
    member_model().objects.create(email="ann", plan="gold")
    succeed("keyspace_backup", "--to", backup)
    members = member_model(index=("plan", "email")).objects
    succeed("keyspace_reindex", "moves")
    members.filter(email="ann").update(plan="free")
    assert "keyspace_reindex" in replace(backup)["warnings"][0]
    members = member_model(index=("plan", "email")).objects  # a running reader notices within a second
    assert [members.filter(plan=plan, email="ann").count() for plan in ("gold", "free")] == [1, 0]
    succeed("keyspace_reindex", "moves")
    succeed("keyspace_check_models", "moves")


@pytest.mark.parametrize("flags", [[], ["--replace"]], ids=str)
def test_objects_with_former_fields_are_converted_again(
    flags: list[str], backup: Path, settings: Any, tmp_path: Path
) -> None:
    def coupons(code: Any) -> Any:
        meta = type("Meta", (), {"app_label": "moves"})
        return type(kv.Model)("Coupon", (kv.Model,), {"__module__": __name__, "Meta": meta, "code": code}).objects

    settings.CACHES = {"default": alias_at(tmp_path / "store")}
    coupons(models.IntegerField()).create(code=7)
    succeed("keyspace_backup", "--to", backup)
    converted = coupons(models.CharField(max_length=9))
    succeed("keyspace_reindex", "moves")
    assert "different fields" in succeed("keyspace_restore", backup, "--alias", "default", "--yes", *flags)
    succeed("keyspace_reindex", "moves")
    assert converted.get().code == "7"


@pytest.mark.slow
def test_second_run_completes_after_an_interruption_at_any_write(
    backup: Path, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    execute = EmbeddedEngine.execute
    for limit in itertools.count():
        settings.CACHES = {"default": alias_at(tmp_path / f"store{limit}")}
        members, saved = members_of_last_night(backup)
        writes = itertools.count()

        def failing(self: Any, name: str, *arguments: Any, writes: Any = writes, limit: int = limit) -> Any:
            # The command also writes to a temporary copy of the backup, before the target changes.
            is_target = Path(self.store.path).name == f"store{limit}"
            if is_target and name in WRITES and next(writes) == limit:
                raise KeyboardInterrupt if limit % 2 else NoConnection("The node is gone.")
            return execute(self, name, *arguments)

        with monkeypatch.context() as patch:
            patch.setattr(EmbeddedEngine, "execute", failing)
            error = run("keyspace_restore", backup, "--alias", "default", "--replace", "--yes").error
        succeed("keyspace_check_models", "moves")
        assert error is None or "Run the command again" in error
        replace(backup)
        assert state_of_cache() == saved and members.count() == 4
        if error is None:
            break
    assert limit >= 6


@pytest.mark.exhaustive
@pytest.mark.slow
def test_indexes_stay_consistent_while_the_site_writes(place: Place, backup: Path, settings: Any) -> None:
    settings.CACHES = {"default": alias_at(place.location)}
    members, _ = members_of_last_night(backup)
    stop, draw, writes = threading.Event(), random.Random(5), []

    def write() -> None:
        while not stop.wait(0.001):
            email, other = (draw.choice(["ann", "bob", "cat", "dan", "eve", "fay"]) for _ in range(2))
            found = members.filter(email=email)
            with contextlib.suppress(IntegrityError):
                actions = [found.delete, lambda: members.create(email=email), lambda: found.update(email=other)]  # noqa: B023
                writes.append(draw.choice(actions)())

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for _ in range(8):
            error = run("keyspace_restore", backup, "--replace", "--yes", "--alias", "default").error
            # The writer may take an address just before its object is restored.
            assert error is None or "have the same unique values" in error
        assert writer.is_alive() and writes
    finally:
        stop.set()
        writer.join()
    succeed("keyspace_check_models", "moves")


def test_nothing_changes_without_confirmation_or_an_intact_backup(backup: Path, settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {name: alias_at(tmp_path / name) for name in ("default", "sessions")}
    for name in settings.CACHES:
        caches[name].set("key", "night")
    succeed("keyspace_backup", "--all", "--to", backup)
    cache.set("new", "day")
    before = state_of_cache()
    words = ("keyspace_restore", backup / "sessions.keyspace", "--alias", "default", "--replace")
    refusal = run(*words, "--yes").error or ""
    assert "a backup of sessions, and would replace database 0 (default)" in refusal and "--force" in refusal
    question = run(*words, "--force").error or ""
    assert "Database 0 (default)" in question and "has 2 records. It gets the 1 of database 0 (sessions)" in question
    assert "Add --yes" in (run("keyspace_restore", backup, "--all", "--replace").error or "")
    for flags in (["--check"], ["--data", tmp_path / "new"], ["--all", "--keep-existing"]):
        assert "--replace requires" in (run("keyspace_restore", backup, "--replace", "--yes", *flags).error or "")
    os.truncate(backup / "sessions.keyspace", (backup / "sessions.keyspace").stat().st_size - 10)
    assert run("keyspace_restore", backup, "--all", "--replace", "--yes").code == 1
    assert state_of_cache() == before


def test_an_alias_replaces_its_database_and_all_replaces_each(place: Place, tmp_path: Path, settings: Any) -> None:
    whole = place.location.removesuffix("/0")
    databases = {"default": 0, "twin": 0, "empty": 1}
    settings.CACHES = {name: alias_at(whole, database=number) for name, number in databases.items()}
    cache.set("key", "night")
    succeed("keyspace_backup", "--all", "--to", tmp_path / "all")
    place.put("of another site", "day", database=2)
    for name in databases:
        caches[name].set("key", "day")
    replace(tmp_path / "all" / "default.keyspace", "--alias", "empty")
    assert (cache.get("key"), caches["empty"].get("key")) == ("day", None)
    caches["empty"].set("key", "day")
    assert replace(tmp_path / "all", "--all")["records"] == 1
    assert (cache.get("key"), caches["empty"].get("key")) == ("night", None) and place.has("of another site", 2)


def test_ambiguous_database_is_refused(backup: Path, settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {name: alias_at(tmp_path / name) for name in ("default", "sessions")}
    for name in settings.CACHES:
        caches[name].set("key", name)
    succeed("keyspace_backup", "--all", "--to", backup)
    settings.CACHES = {name: alias_at(tmp_path / "one", database=3) for name in ("default", "sessions", "other")}
    file, words = backup / "default.keyspace", ("keyspace_restore", "--replace", "--yes")
    assert "share a database" in (run(*words, backup, "--all").error or "")
    assert "no records in database 3" in (run(*words, file, "--alias", "other").error or "")
    assert "--to-database" in (run(*words, file, "--alias", "other", "--database", 0).error or "")
    succeed(*words, file, "--alias", "other", "--database", 0, "--to-database", 3)
    assert cache.get("key") == "default"


def test_stores_with_different_numbers_of_databases(backup: Path, settings: Any, tmp_path: Path) -> None:
    few, many = tmp_path / "few", tmp_path / "many"
    settings.CACHES = {"default": alias_at(few, databases=1), "many": alias_at(many, databases=20, database=19)}
    for name in settings.CACHES:
        caches[name].set("key", name)
    succeed("keyspace_backup", "--all", "--to", backup)
    assert "no database 19" in (
        run("keyspace_restore", backup / "many.keyspace", "--location", few, "--replace").error or ""
    )
    replace(backup / "default.keyspace", "--location", many, "--force")
    assert caches["many"].get("key") is None


@pytest.mark.slow
def test_a_backup_of_a_nearly_full_store_fits_again(backup: Path, settings: Any, tmp_path: Path) -> None:
    draw = random.Random(3)

    settings.CACHES = {"default": alias_at(tmp_path / "store", max_bytes=2**22)}
    keys = [str(draw.random()) for _ in range(5400)]
    for start in range(0, len(keys), 50):
        cache.set_many({key: draw.randbytes(400) for key in keys[start : start + 50]})
    succeed("keyspace_backup", "--to", backup)
    saved = state_of_cache()
    cache.delete_many(keys[::2])
    replace(backup)
    assert state_of_cache() == saved


@pytest.mark.slow
def test_a_full_store_makes_room_first(backup: Path, settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {
        "default": alias_at(tmp_path / "store", max_bytes=2**21),
        "small": alias_at(tmp_path / "small", max_bytes=2**19),
    }
    cache.set_many({f"night:{number}": bytes(1000) for number in range(900)})
    succeed("keyspace_backup", "--to", backup)
    saved, members = state_of_cache(), member_model().objects
    cache.delete_many([f"night:{number}" for number in range(900)])
    with pytest.raises(NoSpace):
        for batch in itertools.count():
            members.bulk_create([members.model(email=f"{batch:020}{number:020}") for number in range(200)])
    replace(backup)
    assert members.count() == 0 and saved.items() <= state_of_cache().items()
    caches["small"].set("key", 1)
    error = run("keyspace_restore", backup, "--alias", "small", "--replace", "--yes", "--force").error or ""
    assert "Nothing was changed. Raise max_bytes" in error and caches["small"].get("key") == 1


@pytest.mark.parametrize("change", ["KEY_PREFIX", "SECRET_KEY"])
def test_a_backup_of_another_site_needs_force(change: str, backup: Path, settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "staging")}
    cache.set("order", ["of staging"])
    succeed("keyspace_backup", "--to", backup)
    settings.CACHES = {"default": alias_at(tmp_path / "live") | {"KEY_PREFIX": "live" * (change == "KEY_PREFIX")}}
    if change == "SECRET_KEY":
        settings.SECRET_KEY = "another key" * 5
    cache.set("order", ["live"])
    error = run("keyspace_restore", backup, "--alias", "default", "--replace", "--yes").error or ""
    assert change in error and "--force" in error and cache.get("order") == ["live"]
    replace(backup, "--alias", "default", "--force")
    with pytest.raises(UnreadableRecord) if change == "SECRET_KEY" else contextlib.nullcontext():
        assert cache.get("order") is None


def fill_with_a_hash(alias: str, share: float) -> int:
    store = caches[alias]
    while (figures := store.status())["used_bytes"] < share * figures["max_bytes"]:
        length = store.hlen("carts")
        store.hset("carts", mapping={f"{number:06}": "x" * 200 for number in range(length, length + 100)})
    return int(store.hlen("carts"))


@pytest.mark.slow
def test_a_collection_needs_no_room_for_two(backup: Path, settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "store", max_bytes=2**22)}
    length = fill_with_a_hash("default", 0.6)
    succeed("keyspace_backup", "--to", backup)
    cache.hset("carts", "000007", "changed")
    replace(backup)
    assert cache.hget("carts", "000007") == "x" * 200 and cache.hlen("carts") == length


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["folder", "node"])
def test_the_room_of_other_databases_counts(kind: str, backup: Path, settings: Any, tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        location, options = tmp_path / "store", {"max_bytes": 2**22}
        if kind == "node":
            location, options = stack.enter_context(running_node(max_bytes=2**22)).location.removesuffix("/0"), {}
        settings.CACHES = {"default": alias_at(location, **options), "other": alias_at(location, database=1, **options)}
        fill_with_a_hash("default", 0.6)
        succeed("keyspace_backup", "--to", backup)
        cache.delete("carts")
        cache.set("later", 1)
        fill_with_a_hash("other", 0.6)
        error = run("keyspace_restore", backup, "--alias", "default", "--replace", "--yes").error or ""
        assert "Nothing was changed. Raise max_bytes" in error and cache.keys() == ["later"]


def test_a_value_beyond_the_limit_is_refused_first(backup: Path, settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "before")}
    cache.set("large", random.Random(1).randbytes(5000))
    succeed("keyspace_backup", "--to", backup)
    settings.CACHES = {"default": alias_at(tmp_path / "after", value_bytes_max=2000)}
    cache.set("later", 1)
    error = run("keyspace_restore", backup, "--alias", "default", "--replace", "--yes").error or ""
    assert "value_bytes_max" in error and cache.keys() == ["later"]


@pytest.mark.parametrize("command", ["keyspace_restore", "keyspace_copy"])
def test_an_alias_stands_only_for_its_database(command: str, backup: Path, settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {name: alias_at(tmp_path / "store", database=n) for n, name in enumerate(("default", "orders"))}
    for name in settings.CACHES:
        caches[name].set("key", "night")
    succeed("keyspace_backup", "--to", backup)
    succeed("keyspace_restore", backup, "--data", tmp_path / "old")
    for name in settings.CACHES:
        caches[name].set("key", "day")
    words = (backup, "--alias") if command == "keyspace_restore" else (tmp_path / "old",)
    assert "left out: 0" in succeed(command, *words, "orders", "--yes")
    assert (cache.get("key"), caches["orders"].get("key")) == ("day", "night")
    caches["orders"].set("key", "day")
    assert "1 record in database 0 (default)" in str(run(command, *words, "default").error)
    succeed(command, *words, "default", "--yes")
    assert (cache.get("key"), caches["orders"].get("key")) == ("night", "day")


@pytest.mark.parametrize("saved", [b"cart:7:items", b":1:of an earlier version"])
def test_an_aliass_own_backup_needs_no_force(saved: bytes, backup: Path, settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "store") | {"VERSION": 2}}
    cache._execute(("set", 0, saved, (2, 0, b"night"), None, "always"))
    succeed("keyspace_backup", "--to", backup)
    cache.set("later", 1)
    replace(backup, "--alias", "default")
    assert cache.get("later") is None
