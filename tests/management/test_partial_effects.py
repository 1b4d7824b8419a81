"""A command that fails half way says what it has done."""

import json
import os
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches

from django_keyspace.exceptions import LockTimeout
from django_keyspace.store.stores import clearing
from django_keyspace.tools.output.progress import Progress
from django_keyspace.tools.targets import target_from
from tests.kv.samples import Note
from tests.management.conftest import alias_at, run


@pytest.fixture(autouse=True)
def stores(tmp_path: Path, settings: Any) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "large"), "small": alias_at(tmp_path / "small", max_bytes=10**6)}


def failure(*words: object) -> str:
    error = run(f"keyspace_{words[0]}", *words[1:]).error
    assert error and "Nothing was" not in error
    return error


@pytest.mark.parametrize("content", ["values", "objects", "lists"])
@pytest.mark.parametrize("command", ["copy", "import", "restore"])
def test_a_target_that_fills_up(command: str, content: str, tmp_path: Path, settings: Any) -> None:
    texts = [os.urandom(1500).hex() for _ in range(900)]
    if content == "values":
        caches["default"].set_many(dict(enumerate(texts)))
    elif content == "objects":
        Note.objects.bulk_create(Note(text=texts[0][:40]) for _ in range(9000))
    else:
        settings.CACHES = settings.CACHES | {"small": alias_at(tmp_path / "medium", max_bytes=3 * 10**6)}
        for number, text in enumerate(texts):
            caches["default"].rpush(str(number), text)
    run("keyspace_backup", "--to", tmp_path / "backup")
    source = tmp_path / ("backup" if command == "restore" else "large")
    error = failure(command, source, "small" if command == "copy" else "--alias=small")
    assert error.endswith(f" before that: {target_from({'using': 'small'}).record_counts()[0]:,} records.")


def test_a_refusal_without_effect_says_so() -> None:
    caches["default"].set("a", os.urandom(2 * 10**6))
    assert "Nothing was written." in str(run("keyspace_copy", "default", "small").error)


def test_ctrl_c(monkeypatch: pytest.MonkeyPatch) -> None:
    caches["default"].set_many(dict.fromkeys(range(7), 1))
    advance = Progress.advance

    def interrupt(*arguments: Any) -> None:
        advance(*arguments)
        raise KeyboardInterrupt

    monkeypatch.setattr(Progress, "advance", interrupt)
    with pytest.raises(KeyboardInterrupt, match="Copied before that: 7 records"):
        run("keyspace_copy", "default", "small")


def test_loading_objects(tmp_path: Path) -> None:
    file = tmp_path / "dump"
    file.write_text(json.dumps([{"model": "samples.note", "pk": pk, "fields": {}} for pk in range(1, 20_000)]))
    error = failure("load_models", file, "--alias=small")
    assert error.endswith(f" {Note.objects.using('small').count():,} objects were loaded before it.")


def test_one_store_of_several_fails(tmp_path: Path, settings: Any) -> None:
    settings.CACHES = {name: alias_at(tmp_path / name, evictable=True) for name in ("default", "broken")}
    caches["default"].set("a", {1})
    (tmp_path / "broken").mkdir()
    (tmp_path / "broken" / "keyspace.json").write_text('{"format": 99}')
    settings.SECRET_KEY_FALLBACKS, settings.SECRET_KEY = [settings.SECRET_KEY], "another key"
    assert failure("resign").endswith("Re-signed before that: 1 record.")
    assert failure("tags", "--invalidate", "prices").endswith("They were invalidated in: 'default'.")
    assert failure("backup", "--all", "--to", tmp_path).endswith(f"Files written: {tmp_path / 'default.keyspace'}.")


def test_clearing_in_slices(tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.CACHES = {"default": alias_at(tmp_path, evictable=True), "records": alias_at(tmp_path)}
    caches["default"].set_many(dict.fromkeys(range(1500), 1))
    caches["records"].set("a", 1)
    allowed = [clearing._delete_slice]

    def delete_slice(*arguments: Any) -> Any:
        if not allowed:
            raise LockTimeout("The store is locked. Nothing was written.")
        return allowed.pop()(*arguments)

    monkeypatch.setattr(clearing, "_delete_slice", delete_slice)
    assert failure("clear", "--database=0", "--yes").endswith("Keys deleted before this error: 1,000.")


@pytest.mark.parametrize("flag", ["--replace", "--keep-existing"])
def test_a_restore_accounts_for_every_record(flag: str, tmp_path: Path) -> None:
    caches["default"].set_many(dict.fromkeys(range(124), 1))
    run("keyspace_backup", "--to", tmp_path / "backup")
    caches["default"].delete_many(range(53))
    out = run("keyspace_restore", tmp_path / "backup", "--alias=default", flag, "--yes").out
    assert "53 records" in out and "Skipped 71 records of the backup: in the store already." in out


def test_a_restore_gives_only_the_reasons_that_apply(tmp_path: Path, settings: Any) -> None:
    settings.CACHES = {
        "small": {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": str(tmp_path / "cache")}
    }
    settings.CACHES |= {"default": {"BACKEND": "django.core.cache.backends.dummy.DummyCache"}}
    caches["small"].set("plain", 1)
    caches["small"].set("tagged", 1, tags="prices")
    with caches["small"].lock("job"):
        run("keyspace_backup", "--alias=small", "--to", tmp_path / "backup")
    out = run("keyspace_restore", tmp_path / "backup", "--alias=small", "--yes").out
    assert "of the backup: locks (never restored); tags or tagged values (never restored)." in out


@pytest.mark.parametrize("words", [["--alias=default", "--replace"], ["--alias=default"], ["--alias=small"]])
def test_a_complete_restore_of_objects_skips_nothing(words: list[str], tmp_path: Path) -> None:
    for text in "abc":
        Note.objects.create(text=text)
    run("keyspace_backup", "--to", tmp_path / "backup")
    Note.objects.all().delete()
    out = run("keyspace_restore", tmp_path / "backup", *words, "--yes").out
    assert "3 model instances" in out and "Skipped" not in out
    assert "Skipped" in run("keyspace_restore", tmp_path / "backup", words[0], "--keep-existing").out
