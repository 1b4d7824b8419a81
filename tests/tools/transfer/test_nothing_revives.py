"""Copies and restores bring back no record that has ended on purpose, and leave no page with the former objects."""

import shutil
from pathlib import Path
from typing import Any

import pytest
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache, caches
from django.db import models

from django_keyspace import kv, tags
from django_keyspace.store import forget_store
from django_keyspace.tools.targets import target_from
from django_keyspace.tools.transfer.bring_back import TASK_PREFIX
from django_keyspace.tools.transfer.record_copy import RecordCopy
from tests.management.conftest import Place, alias_at, run
from tests.management.moves import forget_models, succeed  # noqa: F401


@pytest.fixture(autouse=True)
def site(settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {
        "default": alias_at(tmp_path / "cache", evictable=True),
        "records": alias_at(tmp_path / "records", model_prefix="shop") | {"KEY_PREFIX": "shop"},
        "other": alias_at(tmp_path / "other", model_prefix="shop") | {"KEY_PREFIX": "shop"},
    }
    settings.SESSION_CACHE_ALIAS = "records"


def model_in_records(name: str, **options: Any) -> Any:
    meta = type("Meta", (), {"app_label": "moves", "using": "records", "indexes": ["state"], **options})
    fields = {"state": models.IntegerField(default=0)}
    return type(kv.Model)(name, (kv.Model,), {"__module__": __name__, "Meta": meta, **fields})


def back_up(folder: Path) -> Path:
    succeed("keyspace_backup", "--alias", "records", "--to", folder / "backup")
    return folder / "backup"


def new_session() -> SessionStore:
    session = SessionStore()
    session.create()
    return session


def test_a_durable_alias_is_not_moved_onto_an_earlier_copy(place: Place) -> None:
    caches["records"].set_many({"kept": 1, "deleted": 1})
    copy = ("keyspace_copy", "records", place.location, "--database", 0, "--to-database", 1)
    succeed(*copy)
    caches["records"].delete("deleted")
    caches["records"].set("new", 1)
    assert "already has 2 records in database 1" in str(run(*copy, "--yes").error)
    assert not place.has("shop:1:new", 1)
    succeed(*copy, "--keep-existing")
    assert place.has("shop:1:new", 1)


def test_merges_on_purpose_are_allowed(tmp_path: Path) -> None:
    for alias in ("default", "records", "other"):
        caches[alias].set("a", alias)
    succeed("keyspace_copy", "records", tmp_path / "copy")
    succeed("keyspace_copy", "records", tmp_path / "copy", "--prefix", "shop:1:a", "--yes")
    succeed("keyspace_copy", "default", tmp_path / "copy", "--yes")
    succeed("keyspace_copy", "records", tmp_path / "other", "--yes")
    assert caches["other"].get("a") == "records"


@pytest.mark.parametrize("target", ["records", "other"])
def test_sessions_and_tasks_come_back_only_into_an_empty_database(target: str, tmp_path: Path) -> None:
    task_model = model_in_records("Task", prefix=TASK_PREFIX.decode())
    order_model = model_in_records("Order")
    ended, _ = new_session(), new_session()
    ended_key = ended.cache_key
    finished_task, _ = task_model.objects.create(), task_model.objects.create()
    order = order_model.objects.create()
    backup = back_up(tmp_path)
    for deleted in (ended, finished_task, order):
        deleted.delete()

    restore = ("keyspace_restore", backup, "--alias", target, "--keep-existing")
    result = run(*restore, "--json").json
    is_in_use = target == "records"
    assert order_model.objects.using(target).count() == 1
    assert caches[target].has_key(ended_key) is not is_in_use
    assert task_model.objects.using(target).filter(state=0).count() == 2 - is_in_use
    assert (result["left_out_sessions"], result["left_out_jobs"]) == (is_in_use, is_in_use)
    assert ("Left out 1 session and 1 job," in succeed(*restore)) is is_in_use


def test_sessions_can_be_copied_from_the_unpacked_backup(tmp_path: Path) -> None:
    key = new_session().cache_key
    backup = back_up(tmp_path)
    caches["records"].rename(key, "renamed")
    succeed("keyspace_restore", backup, "--data", tmp_path / "rescue")
    succeed("keyspace_copy", tmp_path / "rescue", "records", "--keep-existing")
    assert caches["records"].has_key(key)


@pytest.mark.parametrize("global_keyprefix", ["", "a:b"])
def test_finished_celery_jobs_stay_finished(global_keyprefix: str, tmp_path: Path) -> None:
    kombu = pytest.importorskip("kombu")
    options = {"global_keyprefix": global_keyprefix}
    transport = "django_keyspace.celery_broker:Transport"
    with kombu.Connection("cache://records", transport=transport, transport_options=options) as connection:
        queue = connection.SimpleQueue("q")
        for number in range(3):
            queue.put(number)
        running = queue.get_nowait()
        backup = back_up(tmp_path)
        for message in (running, queue.get_nowait(), queue.get_nowait()):
            message.ack()
    assert "Left out 3 jobs," in succeed("keyspace_restore", backup, "--alias", "records", "--keep-existing")
    assert not [key for key in caches["records"].keys("*") if ":ready:" in key or ":held:" in key]


@pytest.fixture
def backup_of_a_deleted_ticket(tmp_path: Path) -> Path:
    """Since this backup, the only object of a registered model was deleted, and a page was cached without it."""
    model = tags.register(model_in_records("RestoredTicket"))
    ticket = model.objects.create()
    backup = back_up(tmp_path)
    ticket.delete()
    cache.set("page", "no tickets", tags=[model])
    cache.set("untagged", 1)
    return backup


@pytest.mark.parametrize("how", ["--keep-existing", "--yes", "--replace", "copy", "lost folder"])
def test_restored_objects_invalidate_pages(how: str, backup_of_a_deleted_ticket: Path, tmp_path: Path) -> None:
    restore = ("keyspace_restore", backup_of_a_deleted_ticket)
    if how == "copy":
        succeed(*restore, "--data", tmp_path / "rescue")
        succeed("keyspace_copy", tmp_path / "rescue", "records", "--yes")
    elif how == "lost folder":
        forget_store(target_from({"using": "records"}).store)
        shutil.rmtree(tmp_path / "records")
        succeed(*restore, "--data", tmp_path / "records")
    else:
        succeed(*restore, "--alias", "records", how, "--yes")
    assert cache.get_many(["page", "untagged"]) == {"untagged": 1}


def test_a_failed_restore_invalidates_pages_too(backup_of_a_deleted_ticket: Path, monkeypatch: Any) -> None:
    def interrupt(*arguments: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(RecordCopy, "_copy_models", interrupt)
    assert run("keyspace_restore", backup_of_a_deleted_ticket, "--alias", "records", "--replace", "--yes").code
    assert cache.get("page") is None


def test_a_cache_that_is_down_is_named(backup_of_a_deleted_ticket: Path, settings: Any, tmp_path: Path) -> None:
    down = alias_at(f"keyspace+unix://{tmp_path}/missing.sock", evictable=True)
    settings.CACHES = {"down": down, **settings.CACHES}
    said = succeed("keyspace_restore", backup_of_a_deleted_ticket, "--alias", "records", "--yes")
    assert "Run keyspace_clear --alias down" in said
    assert cache.get("page") is None


def test_a_rehearsal_leaves_pages_alone(backup_of_a_deleted_ticket: Path, tmp_path: Path) -> None:
    succeed("keyspace_restore", backup_of_a_deleted_ticket, "--data", tmp_path / "scratch")
    succeed("keyspace_restore", backup_of_a_deleted_ticket, "--alias", "other")
    succeed("keyspace_copy", tmp_path / "scratch", "records", "--prefix", "shop:1:", "--yes")
    assert cache.get("page") == "no tickets"
