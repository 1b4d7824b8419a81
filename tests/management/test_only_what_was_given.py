"""Commands change only what they were given, and fail if they have left out durable data."""

import io
import os
import stat
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches
from django.core.management import CommandError, call_command
from django.db import models

from django_keyspace import kv
from django_keyspace._platform import IS_WINDOWS
from django_keyspace.kv import registry

ALIASES = ("default", "records", "sessions")


@pytest.fixture
def patrons() -> Iterator[Any]:
    """The manager of a model with a unique field."""

    class Patron(kv.Model):
        number = models.IntegerField(primary_key=True)
        name = models.CharField(max_length=20, unique=True)

        class Meta:
            app_label = "django_keyspace"

    yield Patron.objects
    registry.forget(Patron)


def alias(backend: str, folder: Path, **options: Any) -> dict[str, Any]:
    return {
        "BACKEND": f"django_keyspace.backend.{backend}",
        "LOCATION": folder,
        "OPTIONS": {"durability": "none", **options},
    }


def run(*words: object, **options: Any) -> str:
    output = io.StringIO()
    call_command(*map(str, words), stdout=output, stderr=output, **options)
    return output.getvalue()


@pytest.fixture(autouse=True)
def site(settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Three durable aliases in one folder, a fourth in its own, and nobody to answer a question."""
    shared = {name: alias("DurableCache", tmp_path / "site", database=number) for number, name in enumerate(ALIASES)}
    settings.CACHES = shared | {"old": alias("DurableCache", tmp_path / "old")}
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("target", ALIASES)
@pytest.mark.parametrize("command", [["keyspace_restore", "backup", "--alias"], ["keyspace_copy", "./rescue"]])
def test_a_merge_into_an_alias_writes_only_its_database(command: list[str], target: str) -> None:
    for name in ALIASES:
        caches[name].set("deleted", name)
    run("keyspace_backup", "--alias", "records", "--to", "backup")
    run("keyspace_restore", "backup", "--data", "./rescue")
    for name in ALIASES:
        caches[name].delete("deleted")
    run(*command, target)
    assert [caches[name].get("deleted") for name in ALIASES] == [name if name == target else None for name in ALIASES]


def test_a_restore_of_all_aliases_gives_no_false_advice(settings: Any, tmp_path: Path) -> None:
    pytest.importorskip("redis")
    for number, queue_folder in enumerate(["queues", "cache"]):  # the alias moves, and its earlier file stays
        settings.CACHES = {
            "default": alias("KeyspaceCache", tmp_path / "cache"),
            "a": alias("DjangoRedisCache", tmp_path / queue_folder, database=number),
        }
        caches["default"].set("page", "text")
        caches["a"].client.get_client().rpush("user:1:mails", number)
        run("keyspace_backup", "--all", "--to", "backups")
    output = run("keyspace_restore", "backups", "--all", "--yes")
    assert "no alias matches" not in output
    assert "KEY_PREFIX" not in output


def test_a_backup_to_standard_output_is_refused() -> None:
    caches["default"].set("k", 1)
    with pytest.raises(CommandError, match="cannot be standard output"):
        run("keyspace_backup", "--to", "-")
    assert not os.path.exists("-")


def test_a_backup_without_an_alias_fails_if_it_lacks_durable_records(
    patrons: Any, settings: Any, tmp_path: Path
) -> None:
    settings.CACHES = {name: alias("KeyspaceCache", tmp_path / name) for name in ("default", "pages", "unused")}
    caches["default"].set("k", 1)
    caches["pages"].set("k", 1)
    run("keyspace_backup", "--to", "backup")
    patrons.using("pages").create(number=1, name="ada")
    with pytest.raises(CommandError, match=r"aliases: pages\. Add --all"):
        run("keyspace_backup", "--to", "backup")
    run("keyspace_backup", "--alias", "default", "--to", "backup")


@pytest.mark.skipif(IS_WINDOWS, reason="Windows has no modes")
def test_only_its_owner_can_read_a_new_dump(patrons: Any) -> None:
    patrons.create(number=1, name="ada")
    run("keyspace_dump_models", "django_keyspace.Patron", "--output", "dump")
    assert stat.S_IMODE(os.stat("dump").st_mode) == 0o600


@pytest.mark.parametrize("command", [["keyspace_copy", "old"], ["keyspace_restore", "backup", "--alias"]])
def test_a_merge_that_skips_an_object_writes_the_rest_and_fails(patrons: Any, command: list[str]) -> None:
    patrons.using("old").create(number=1, name="ada")
    patrons.using("old").create(number=3, name="grace")
    patrons.create(number=2, name="ada")
    run("keyspace_backup", "--alias", "old", "--to", "backup")
    with pytest.raises(CommandError, match=r"keep the source.*skipped 1 object"):
        run(*command, "default", "--yes")
    assert [patron.number for patron in patrons.all()] == [2, 3]


@pytest.mark.parametrize("flags", [[], ["--no-input"]])
def test_a_second_import_needs_an_answer(tmp_path: Path, flags: list[str]) -> None:
    caches["old"].set("invoice", 5)
    run("keyspace_import", tmp_path / "old", *flags)
    caches["default"].incr("invoice")
    with pytest.raises(CommandError, match="Add --yes"):
        run("keyspace_import", tmp_path / "old", *flags)
    run("keyspace_import", tmp_path / "old", "--keep-existing", *flags)
    assert caches["default"].get("invoice") == 6
    run("keyspace_import", tmp_path / "old", "--yes", *flags)
    assert caches["default"].get("invoice") == 5


@pytest.mark.parametrize("words", [["dump"], ["dump", "--no-input"], ["-"]])
def test_a_load_that_would_replace_an_object_changes_nothing_unasked(
    patrons: Any, monkeypatch: pytest.MonkeyPatch, words: list[str]
) -> None:
    def load(*flags: str) -> list[str]:
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(Path("dump").read_bytes())))
        run("keyspace_load_models", *words, *flags)
        return [patron.name for patron in patrons.all()]

    monkeypatch.setattr("django_keyspace.tools.transfer.model_loading.BLOCK_OBJECTS", 1)
    patrons.using("old").bulk_create([patrons.model(number=1, name="ada"), patrons.model(number=2, name="grace")])
    run("keyspace_dump_models", "django_keyspace.Patron", "--alias", "old", "--output", "dump")
    patrons.create(number=3, name="unrelated")
    assert load() == ["ada", "grace", "unrelated"]

    patrons.filter(number=1).delete()
    patrons.filter(number=2).update(name="newer")
    with pytest.raises(CommandError, match=r"--keep-existing.*Nothing was changed. Add --yes"):
        load()
    assert patrons.count() == 2
    assert load("--keep-existing") == ["ada", "newer", "unrelated"]
    assert load("--yes") == ["ada", "grace", "unrelated"]
