"""Objects that release 0.18.0 has stored with custom fields are refused until ``keyspace_reindex`` converts them."""

import io
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from django_keyspace import kv
from django_keyspace.kv.upkeep import field_migration
from django_keyspace.kv.upkeep.migrate_guard import unsafe_changes
from tests.kv.changed_classes import alone as alone
from tests.kv.changed_classes import records, run
from tests.kv.schema import former_site as site
from tests.support.earlier_releases import release_source

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_waiting_for_readers")]
Worker = Callable[[str], None]


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return release_source("805460b", tmp_path_factory.mktemp("release"))


@pytest.fixture
def old_worker(release: Path, store_folder: Path, settings: Any) -> Worker:
    """Runs code in the namespace of ``former_site``, with release 0.18.0 and this test's store."""
    settings.CACHES = {"default": {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": str(store_folder)}}
    environment = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}

    def execute(code: str) -> None:
        command = [sys.executable, site.__file__, str(store_folder), code]
        subprocess.run(command, env=environment | {"PYTHONPATH": str(release)}, check=True, timeout=90)

    return execute


def store_two(worker: Worker, field: type, option: str, meta: str = "") -> None:
    name = field.__name__
    worker(f"items = define({name}, {option!r}, {meta}).objects\nfor x in VALUES[{name}][:2]: items.create(x=x)")


def complaint() -> str:
    with pytest.raises(CommandError, match="Not ready"):
        call_command("keyspace_reindex", verbosity=0, stdout=(output := io.StringIO()), stderr=output)
    return output.getvalue()


@pytest.mark.parametrize("option", ["unique", "primary_key"])
@pytest.mark.parametrize(
    ("old", "new", "flags"),
    [
        (site.DigestDate, site.DigestDate, ["--narrow", "x"]),
        (site.DigestText, site.DigestText, []),
        (site.Words, site.LoadedWords, []),
        (site.AssignedWords, site.AssignedWords, []),
        (site.Packed, site.LoadedPacked, []),
        (site.TextUUID, site.TextUUID, []),
    ],
)
def test_objects_are_found_once_converted(old_worker: Worker, old: type, new: type, flags: Any, option: str) -> None:
    store_two(old_worker, old, option)
    model = site.define(new, option)
    first, second, third = site.VALUES[old]
    for use in (model.objects.filter(x=first).exists, model(x=third).save):
        with pytest.raises(kv.ModelChanged, match=r"custom fields \(x\).*keyspace_reindex"):
            use()
    assert "keyspace_reindex" in next(unsafe_changes())

    run(*flags)
    model.objects.create(x=third)
    converted = records(model)
    assert "nothing to build" in run() and records(model) == converted
    assert [model.objects.filter(x=value).count() for value in (first, second, third)] == [1, 1, 1]
    with pytest.raises(kv.DuplicateValue):
        model.objects.create(x=first)
    assert not list(unsafe_changes())


@pytest.mark.parametrize(
    ("field", "remedy"),
    [
        (site.Words, "Give Words a from_db_value()"),
        (site.DigestDate, "--narrow x"),
        (site.StoredSeconds, "Lookups would no longer find"),
    ],
)
def test_a_conversion_that_would_lose_values_changes_nothing(old_worker: Worker, field: type, remedy: str) -> None:
    store_two(old_worker, field, "null")
    model = site.define(field, "null")
    stored = records(model)
    assert remedy in complaint() and records(model) == stored
    with pytest.raises(kv.ModelChanged):
        model.objects.count()


def test_old_workers_may_go_on_if_no_value_changes(old_worker: Worker) -> None:
    store_two(old_worker, site.Encrypted, "null")
    items = site.define(site.Encrypted, "null").objects
    run()
    old_worker("items = define(Encrypted, 'null').objects; items.create(x='ef'); items.filter(pk=1).update(x='gh')")
    assert [item.x for item in items.all()] == ["gh", "cd", "ef"]


def test_a_descriptor_is_no_help_if_loading_skips_it(old_worker: Worker) -> None:
    store_two(old_worker, site.AssignedWords, "null", "plain_loading=True")
    site.define(site.AssignedWords, "null", plain_loading=True)
    assert "from_db_value()" in complaint()


def test_a_model_that_was_empty_during_migrate_accepts_the_writes_of_old_workers(old_worker: Worker) -> None:
    old_worker("define(Encrypted, 'null').objects.create(x='ab').delete()")
    site.define(site.Encrypted, "null")
    assert not list(unsafe_changes())
    store_two(old_worker, site.Encrypted, "null")
    assert [item.x for item in site.define(site.Encrypted, "null").objects.all()] == ["ab", "cd"]


@pytest.mark.parametrize(
    ("field", "verdict"), [(site.Encrypted, "stay as they are"), (site.LoadedPacked, "in a new form")]
)
def test_the_command_says_whether_values_change(old_worker: Worker, field: type, verdict: str) -> None:
    store_two(old_worker, site.Packed if field is site.LoadedPacked else field, "null")
    site.define(field, "null")
    assert verdict in run("--dry-run")
    assert verdict in run()
    assert "custom fields" not in run()


def test_later_writes_of_old_workers_are_refused_and_converted_once(old_worker: Worker) -> None:
    store_two(old_worker, site.DigestDate, "db_index")
    items = site.define(site.DigestDate, "db_index").objects
    run("--narrow", "x")
    items.create(x=site.DAYS[1])
    old_worker(
        "items = define(DigestDate, 'db_index').objects\n"
        "items.create(x=DAYS[2]); items.filter(pk=1).update(n=1); items.filter(pk=2).update(x=DAYS[2])"
    )
    for read in (lambda: items.get(pk=2), items.count):
        with pytest.raises(kv.ModelChanged, match="keyspace_reindex"):
            read()
    run("--narrow", "x")
    assert [[item.pk for item in items.filter(x=day)] for day in site.DAYS] == [[1], [3], [2, 4]]


def test_an_interrupted_conversion_can_be_repeated(old_worker: Worker, monkeypatch: pytest.MonkeyPatch) -> None:
    store_two(old_worker, site.Packed, "null")
    items = site.define(site.LoadedPacked, "null").objects
    rewrites = [field_migration.rewrite]
    monkeypatch.setattr("django_keyspace.kv.committed.PAGE_ROWS", 1)
    with monkeypatch.context() as patch, pytest.raises(IndexError):
        patch.setattr(field_migration, "rewrite", lambda *arguments: rewrites.pop()(*arguments))  # noqa: PLW0108
        run()
    with pytest.raises(kv.ModelChanged):
        items.count()
    run()
    assert [item.x for item in items.all()] == site.IDS[:2]


@pytest.mark.parametrize("field", [site.DigestDate, site.StoredSeconds])
def test_a_model_with_orm_hooks_needs_no_pause(old_worker: Worker, field: type) -> None:
    store_two(old_worker, field, "null", "orm_hooks=True")
    model = site.define(field, "null", orm_hooks=True)
    stored = [data["x"] for data in records(model)]
    model.objects.create(x=site.VALUES[field][2])
    model = site.define(field, "null")
    assert model.objects.count() == 3
    run()
    assert [data["x"] for data in records(model)][:2] == stored


def test_orm_hooks_do_not_excuse_values_that_were_evidently_stored_without_them(old_worker: Worker) -> None:
    store_two(old_worker, site.DigestDate, "null")
    items = site.define(site.DigestDate, "null", orm_hooks=True).objects
    with pytest.raises(kv.ModelChanged, match="keyspace_reindex"):
        items.get(x=site.DAYS[0])
    run("--narrow", "x")
    assert items.get(x=site.DAYS[0]).pk == 1
