"""Which databases a merge writes, and what it says about them."""

import gzip
import re
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches

from django_keyspace.store import forget_store, open_store
from tests.management.conftest import alias_at, run
from tests.management.moves import succeed

ALIASES = ("default", "records", "sessions")


@pytest.fixture
def backup(settings: Any, tmp_path: Path) -> Path:
    """A backup of three aliases in one store. Since then, each has deleted one of its two keys."""
    settings.CACHES = {alias: alias_at(tmp_path / "store", database=number) for number, alias in enumerate(ALIASES)}
    for alias in ALIASES:
        caches[alias].set_many({"kept": alias, "deleted": alias})
    succeed("keyspace_backup", "--to", tmp_path / "backup")
    for alias in ALIASES:
        caches[alias].delete("deleted")
    return tmp_path / "backup"


def restored() -> list[str]:
    return [alias for alias in ALIASES if caches[alias].has_key("deleted")]


@pytest.mark.parametrize("flag", ["--keep-existing", "--yes"])
def test_restoring_one_alias_leaves_the_others_alone(backup: Path, flag: str) -> None:
    said = succeed("keyspace_restore", backup, "--alias", "records", flag)
    assert restored() == ["records"]
    assert "left out: 0, 2" in said and "merged too" not in said


def test_copying_into_one_alias_leaves_the_others_alone(backup: Path, tmp_path: Path) -> None:
    succeed("keyspace_restore", backup, "--data", tmp_path / "unpacked")
    succeed("keyspace_copy", tmp_path / "unpacked", "records", "--keep-existing")
    assert restored() == ["records"]


def test_a_merge_into_an_alias_fills_no_empty_database(backup: Path) -> None:
    caches["sessions"].delete("kept")
    said = succeed("keyspace_restore", backup, "--alias", "records", "--keep-existing")
    assert restored() == ["records"]
    assert "left out: 0, 2" in said


def test_a_merge_into_the_default_alias_writes_no_other_database(backup: Path) -> None:
    words = ("keyspace_restore", backup, "--alias", "default", "--keep-existing")
    assert "belongs to another alias" in str(run(*words, "--database", 2).error)
    (warning,) = run(*words, "--json").json["warnings"]
    assert restored() == ["default"]
    assert "left out: 1, 2" in warning


@pytest.mark.parametrize("command", ["keyspace_copy records FOLDER", "keyspace_restore BACKUP --data FOLDER"])
def test_the_printed_option_finds_the_records(command: str, backup: Path, settings: Any, tmp_path: Path) -> None:
    folder = tmp_path / "new"
    paths = {"FOLDER": folder, "BACKUP": backup}
    said = succeed(*(paths.get(word, word) for word in command.split()))
    forget_store(open_store(folder))
    printed = re.findall(r"""The records of '(\w+)' are .* "OPTIONS": \{"database": (\d+)\}""", said)
    settings.CACHES = {"default": alias_at(folder)} | {
        alias: alias_at(folder, database=int(number)) for alias, number in printed
    }
    assert [caches[alias].get("kept") for alias in ALIASES] == list(ALIASES)


def test_a_copy_to_database_0_needs_no_option(backup: Path, tmp_path: Path) -> None:
    said = succeed("keyspace_copy", "records", tmp_path / "new", "--database", 1, "--to-database", 0)
    assert len(said.splitlines()) == 1


def test_a_compressed_backup_is_not_called_damaged(backup: Path) -> None:
    backup.write_bytes(gzip.compress(backup.read_bytes()))
    assert run("keyspace_restore", backup, "--check").error == f"{backup} is compressed. Unpack it first."
