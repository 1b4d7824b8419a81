"""Commands that want an empty folder accept the root of a new volume, and leave its ``lost+found`` alone."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command

from django_keyspace.backend import DurableCache
from django_keyspace.store import forget_store, open_store

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no clusters")
MEMBER = ["--id=n1", "--advertise=127.0.0.1:1"]


@pytest.fixture(autouse=True)
def folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    (found := tmp_path / "volume/lost+found/#12").mkdir(parents=True)
    DurableCache(str(tmp_path / "old"), {}).set("k", 1)
    call_command("keyspace_backup", "--to=backup.keyspace", "--location=./old")
    forget_store(open_store(tmp_path / "old"))
    yield
    assert found.exists()


@pytest.mark.parametrize(
    "command",
    [
        "keyspace_restore backup.keyspace --data=./volume",
        "keyspace_copy ./old ./volume",
        "keyspace_salvage ./old --to=./volume",
    ],
)
def test_a_store(command: str, tmp_path: Path) -> None:
    call_command(*command.split())
    forget_store(open_store(tmp_path / "volume"))
    assert DurableCache(str(tmp_path / "volume"), {}).get("k") == 1


def test_a_restored_member_after_a_failure() -> None:
    Path("cut.keyspace").write_bytes(Path("backup.keyspace").read_bytes()[:-50])
    with pytest.raises(CommandError):
        call_command("keyspace_restore", "cut.keyspace", "--data=./volume", *MEMBER)
    call_command("keyspace_restore", "backup.keyspace", "--data=./volume", *MEMBER)
    assert Path("volume/node.json").exists()


def test_a_recovered_member() -> None:
    call_command("keyspace_restore", "backup.keyspace", "--data=./member", *MEMBER)
    call_command("keyspace_recover", "--data=./member", "--to=./volume", "--yes", "--force")
    assert Path("volume/node.json").exists()
