"""Backup, restore and copy, checked through the site: sessions, models, counters and locks."""

import errno
import os
import random
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache, caches
from django.db import IntegrityError

from django_keyspace.store import clock
from django_keyspace.testing import RunningNode, running_cluster, running_node
from django_keyspace.testing.cluster import _free_ports, await_found
from django_keyspace.tools.transfer import object_copy
from tests.management.conftest import Place, alias_at, run
from tests.management.moves import forget_models as forget_models
from tests.management.moves import member_model, succeed, token

pytestmark = pytest.mark.node


@pytest.mark.exhaustive
@pytest.mark.slow
def test_from_folder_to_node_to_cluster_to_backup_to_folder(settings: Any, tmp_path: Path) -> None:
    aliases, members = ("default", "sessions", "records"), member_model("records").objects
    settings.SESSION_CACHE_ALIAS = "sessions"
    tokens, ids = [0], []

    def point_at(*locations: object) -> None:
        settings.CACHES = {a: alias_at(at, evictable=a == "default") for a, at in zip(aliases, locations, strict=True)}

    def databases(location: str) -> list[str]:
        return [f"{location.rpartition('/')[0]}/{number}" for number in range(3)]

    def visit() -> None:
        assert SessionStore(session.session_key)["user"] == 7 and cache.get("page") == "<p>"
        assert caches["records"].incr("visits", default=0) == len(ids) + 1
        assert [member.pk for member in members.filter(plan="free")] == ids
        ids.append(members.create(email=f"m{len(ids)}").pk)
        with pytest.raises(IntegrityError):
            members.create(email="m0")
        tokens.extend(token("records") for _ in range(20))
        assert tokens == sorted(set(tokens)) and ids == sorted(set(ids))
        succeed("keyspace_check_models", "moves")

    point_at(*(tmp_path / alias for alias in aliases))
    session = SessionStore()
    session["user"] = 7
    session.save()
    cache.set("page", "<p>")
    visit()
    with running_node() as node, running_cluster(3) as cluster:
        cluster.leader()
        for alias, location in zip(aliases, databases(node.location), strict=True):
            succeed("keyspace_copy", alias, location)
        point_at(*databases(node.location))
        visit()
        assert caches["records"].lock("held", timeout=600).acquire()
        succeed("keyspace_copy", node.location, cluster.location)
        point_at(*databases(cluster.location))
        assert caches["records"].lock("held").locked()
        visit()
        succeed("keyspace_backup", "--all", "--to", tmp_path / "backups")
        lost = members.create(email="after the backup").pk
        tokens.append(token("records"))
    point_at(*(tmp_path / f"new-{alias}" for alias in aliases))
    succeed("keyspace_restore", tmp_path / "backups", "--all")
    visit()
    assert ids[-1] > lost


@pytest.mark.parametrize("is_cluster", [False, pytest.param(True, marks=pytest.mark.exhaustive)])
def test_a_new_store_reuses_no_token_revision_or_id(is_cluster: bool, settings: Any, tmp_path: Path) -> None:
    settings.CACHES, members = {"default": alias_at(tmp_path / "old")}, member_model().objects

    def issue() -> tuple[int, int, int]:
        cache.set("key", 1)
        return token(), cache.get_with_revision("key")[1], members.create(email=f"m{members.count()}").pk

    issue()
    succeed("keyspace_backup", "--to", tmp_path / "backup")
    last = [issue() for _ in range(5)][-1]
    address = f"127.0.0.1:{_free_ports(1)[0]}"
    words = ("--id", "n1", "--advertise", address) if is_cluster else ()
    succeed("keyspace_restore", tmp_path / "backup", "--data", tmp_path / "new", *words)
    with closing(RunningNode(tmp_path / "new", [], "n1", address, None)) as node:
        if is_cluster:
            node.start()
        settings.CACHES = {"default": alias_at(node.location if is_cluster else tmp_path / "new")}
        assert all(new > old for new, old in zip(issue(), last, strict=True))


def test_a_copy_into_a_node_reuses_no_token(settings: Any, tmp_path: Path) -> None:
    with running_node() as node:
        settings.CACHES = {"default": alias_at(tmp_path / "old"), "new": alias_at(node.location)}
        cache.set("key", 1)
        last = max(token() for _ in range(50))
        succeed("keyspace_copy", "default", "new")
        assert token("new") > last


def test_a_copy_into_a_folder_reuses_no_revision(settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "old"), "new": alias_at(tmp_path / "new")}
    for number in range(20):
        cache.set("key", number)
    succeed("keyspace_copy", "default", "new")
    assert caches["new"].get_with_revision("key")[1] > cache.get_with_revision("key")[1]


@pytest.mark.parametrize("flag", ["--data", "--alias"])
def test_timeouts_survive_a_restore_on_a_host_with_another_uptime(
    flag: str, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "old"), "new": alias_at(tmp_path / "new")}
    cache.set("session", 1, 3600)
    succeed("keyspace_backup", "--to", tmp_path / "backup")
    cache.shutdown()
    monkeypatch.setattr(clock, "boot_ms", lambda uptime_ms=clock.boot_ms: uptime_ms() + 100 * 86_400_000)
    succeed("keyspace_restore", tmp_path / "backup", flag, tmp_path / "new" if flag == "--data" else "new")
    assert 3000 < caches["new"].ttl("session") <= 3600


def test_a_backup_of_all_aliases_mistakes_no_store_for_an_unused_one(
    settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.CACHES = {alias: alias_at(tmp_path / alias) for alias in ("default", "records")}
    for alias in settings.CACHES:
        caches[alias].set("key", 1)
        caches[alias].shutdown()
    state = tmp_path / "records" / "keyspace.json"
    state.unlink()
    assert "Aliases: records" in succeed("keyspace_backup", "--all", "--to", tmp_path / "backups")

    def stat_as_another_user(path: Any, *rest: Any, stat: Any = os.stat, **options: Any) -> Any:
        if path == str(state):  # simulated, because permissions do not stop root
            raise PermissionError(errno.EACCES, "Permission denied")
        return stat(path, *rest, **options)

    monkeypatch.setattr(os, "stat", stat_as_another_user)
    assert "as the user who owns it" in str(run("keyspace_backup", "--all", "--to", tmp_path / "backups").error)


def test_the_target_alias_finds_the_records(settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {
        "default": alias_at(tmp_path / "old"),
        "sessions": alias_at(tmp_path / "old", database=1),
        **{f"new{number}": alias_at(tmp_path / "new", database=number) for number in range(4)},
        "prefixed": alias_at(tmp_path / "prefixed", model_prefix="shop") | {"KEY_PREFIX": "shop"},
    }
    backup = tmp_path / "backup"
    cache.set("key", "default")
    caches["sessions"].set("key", "sessions")
    assert "Aliases not in this backup: new0, new1" in succeed("keyspace_backup", "--to", backup)
    assert "(database 1 as 0)" in succeed("keyspace_copy", "sessions", "new0")
    assert "left out: 1" in succeed("keyspace_restore", backup, "--alias", "new1")
    succeed("keyspace_restore", backup, "--alias", "new2", "--database", 1)
    assert "Choose one with --database" in str(run("keyspace_copy", tmp_path / "old", "new3").error)
    assert [caches[f"new{number}"].get("key") for number in range(4)] == ["sessions", "default", "sessions", None]
    caches["sessions"].delete("key")
    succeed("keyspace_restore", backup, "--alias", "sessions", "--yes")
    assert caches["sessions"].get("key") == "sessions"
    member_model().objects.create(email="a")
    said = succeed("keyspace_copy", "default", "prefixed")
    assert "KEY_PREFIX" in said and "model_prefix" in said


def test_all_aliases_despite_an_outage(settings: Any, tmp_path: Path) -> None:
    good = {"default": alias_at(tmp_path / "cache"), "unused": alias_at(tmp_path / "unused")}
    settings.CACHES = {"stopped": alias_at(f"keyspace+unix://{tmp_path}/node.sock"), **good}
    cache.set("key", 1)
    assert "'stopped' was not backed up" in str(run("keyspace_backup", "--all", "--to", tmp_path / "all").error)
    cache.set("key", 2)
    assert "--yes" in str(run("keyspace_restore", tmp_path / "all", "--all").error) and cache.get("key") == 2
    assert "'unused' has no backup" in succeed("keyspace_restore", tmp_path / "all", "--all", "--yes")
    assert cache.get("key") == 1


def test_a_target_that_is_too_small_is_reported(settings: Any, tmp_path: Path) -> None:
    small = alias_at(tmp_path / "small", evictable=True, max_bytes=2**22)
    settings.CACHES = {"default": alias_at(tmp_path / "large", evictable=True), "small": small}
    cache.set_many({number: bytes(1000) for number in range(8000)})
    last = token()
    assert "Raise max_bytes" in succeed("keyspace_copy", "default", "small")
    caches["small"].clear()
    assert token("small") > max(last, 2**50)
    assert not any(run("keyspace_status", "--alias", "small", "--json").json["model_records_by_database"])


def test_a_restore_leaves_locks_alone(settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "store")}
    with cache.lock("released", timeout=600), cache.lock("retaken", timeout=600):
        succeed("keyspace_backup", "--to", tmp_path / "backup")
    with cache.lock("retaken", timeout=600) as lock:
        succeed("keyspace_restore", tmp_path / "backup", "--alias", "default", "--yes")
        assert lock.owned() and not cache.lock("released").locked()


@pytest.mark.parametrize("seed", range(4))
def test_models_merge_into_a_store_in_use(seed: int, place: Place, settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": alias_at(place.location)}
    members, choose, keeps, ids = member_model().objects, random.Random(seed), seed == 0, []

    def stored() -> dict[int, tuple[str, str]]:
        return {member.pk: (member.email, member.plan) for member in members.all()}

    def change(creates: float) -> dict[int, tuple[str, str]]:
        for _ in range(40):
            values = {"email": f"m{choose.randrange(16)}", "plan": choose.choice("abc")}
            with suppress(IntegrityError):
                if not ids or choose.random() < creates:
                    ids.append(members.create(**values).pk)
                elif choose.random() < 0.1:
                    members.filter(pk=choose.choice(ids)).delete()
                else:
                    members.filter(pk=choose.choice(ids)).update(**values)
        return stored()

    saved = change(0.5)
    succeed("keyspace_backup", "--to", tmp_path / "backup")
    current = change(0.15)
    wanted = {pk: row for pk, row in saved.items() if not keeps or pk not in current}
    restorable = wanted
    for _ in wanted:
        taken = {email for pk, (email, _) in current.items() if pk not in restorable}
        restorable = {pk: row for pk, row in restorable.items() if row[0] not in taken}
    ran = run("keyspace_restore", tmp_path / "backup", "--alias", "default", "--keep-existing" if keeps else "--yes")
    assert stored() == current | restorable
    assert (f"skipped {len(wanted) - len(restorable)} object" in ran.out) is bool(ran.code) is (restorable != wanted)
    assert members.create(email="new").pk > max(ids)
    succeed("keyspace_check_models", "moves")


def test_swapped_values_and_a_write_during_the_merge(settings: Any, tmp_path: Path, monkeypatch: Any) -> None:
    settings.CACHES, members = {"default": alias_at(tmp_path / "store")}, member_model().objects
    for email in "abcd":
        members.create(email=email)
    succeed("keyspace_backup", "--to", tmp_path / "backup")
    for pk, email in ((1, "x"), (2, "a"), (1, "b"), (4, "y")):
        members.filter(pk=pk).update(email=email)

    def write_first(*arguments: Any) -> Any:
        monkeypatch.undo()
        members.filter(pk=3).update(plan="paid")
        members.create(email="d")
        return object_copy._plan_merge(*arguments)

    monkeypatch.setattr(object_copy, "_plan_merge", write_first)
    assert "1 object (key 4)" in str(run("keyspace_restore", tmp_path / "backup", "--alias", "default", "--yes").error)
    assert [member.email for member in members.filter(plan="free")] == list("abcyd")
    succeed("keyspace_check_models", "moves")


def test_a_source_that_changes_or_lacks_an_index(settings: Any, tmp_path: Path, monkeypatch: Any) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "old"), "new": alias_at(tmp_path / "new")}
    members = member_model().objects
    members.create(email="a")
    put = object_copy.Database.put

    def write_between(database: Any, rows: Any, *more: Any, **options: Any) -> int:
        if rows and rows[0][0].startswith(b"u"):
            members.update(plan="paid")
        return put(database, rows, *more, **options)

    with monkeypatch.context() as patch:
        patch.setattr(object_copy.Database, "put", write_between)
        assert "changed during the copy. Run keyspace_reindex" in succeed("keyspace_copy", "default", "new")
    assert [members.using("new").filter(plan=plan).count() for plan in ("free", "paid")] == [0, 1]
    assert "different indexes" in succeed("keyspace_copy", "new", "default", "--yes")
    for alias in ("default", "new"):
        succeed("keyspace_reindex", "moves", "--using", alias)
        succeed("keyspace_check_models", "moves", "--using", alias)


def test_a_backup_from_before_an_index_was_added(settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "store")}
    member_model(index=("email", "plan")).objects.create(email="a")
    succeed("keyspace_backup", "--to", tmp_path / "backup")
    members = member_model().objects
    members.update(plan="paid")
    succeed("keyspace_reindex", "moves")
    assert "keyspace_reindex" in succeed("keyspace_restore", tmp_path / "backup", "--alias", "default", "--yes")
    assert await_found(lambda: members.filter(plan="free").count() or None) == 1  # readers cache the schema briefly
    succeed("keyspace_reindex", "moves")
    succeed("keyspace_check_models", "moves")
