"""``keyspace_salvage`` on folders that are refused, damaged or torn."""

import io
import itertools
import json
import os
import random
import shutil
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from django_keyspace.client.embedded import EmbeddedEngine
from django_keyspace.exceptions import DamagedStore, UncleanStore
from django_keyspace.operations import MODELS_BASE
from django_keyspace.store import Store
from django_keyspace.store.files import folder
from django_keyspace.store.files.folder import DATA_FILE, STATE_FILE, Folder
from django_keyspace.store.files.page_check import LmdbFile
from django_keyspace.store.records.record import META_KEY, deadline_of, payload_of
from django_keyspace.store.repair import salvage
from django_keyspace.store.repair.damaged_file import DamagedFile
from django_keyspace.tools.transfer.record_pages import Database
from tests.store.environment.power_cuts import PAGE, SECTOR, Disk, records
from tests.store.files.helpers import SEQUENCE, make, next_id
from tests.store.helpers import put, val

KEPT = {b"k%04d" % number: b"%d " % number * (2000 if number % 200 == 7 else 20) for number in range(1000)}


@pytest.fixture
def store(tmp_path: Path) -> Any:
    store = make(tmp_path / "old", durability="none")
    store.write("set_many", 0, [(key, val(value, kept=True)) for key, value in KEPT.items()], 3_600_000)
    put(store, b"deleted", kept=True)
    store.write("delete", 0, b"deleted")
    put(store, b"cached")
    next_id(store)
    yield store
    store._close()


def run(store: Store, *flags: str) -> str:
    output = io.StringIO()
    call_command("keyspace_salvage", store.path, "--to", store.path + "-new", *flags, stdout=output)
    return output.getvalue()


def salvaged(store: Store) -> tuple[dict[str, Any], dict[bytes, bytes]]:
    report = json.loads(run(store, "--json"))
    new = make(Path(report["folder"]))
    found = records(new)
    new.shutdown()
    assert report["records"] == len(found)
    return report, found


def spoil(store: Store, position: int, size: int = PAGE) -> None:
    with open(store.folder.file(DATA_FILE), "r+b") as file:
        os.pwrite(file.fileno(), random.Random(position).randbytes(size), position)


def test_refused_folder_is_salvaged_without_being_changed(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    record, revision = store.read("get", 0, b"k0001"), store.read("status")["revision"]
    assert Folder(store.path).refusal() is None
    store._close()
    monkeypatch.setattr(folder, "boot_id", lambda: "another boot")
    monkeypatch.setattr(salvage, "_COMMIT_BYTES", 30_000)
    with pytest.raises(UncleanStore, match=f"keyspace_salvage {store.path} --to") as raised:
        store._opened()
    assert str(Folder(store.path).refusal()) == str(raised.value)
    before = {file: file.read_bytes() for file in Path(store.path).iterdir()}
    said = run(store)
    assert "discard sessions" in said
    assert "Saved 1,000 records and 1 record for models" in said and "Left out 1 record" in said and "--fix" in said
    assert {file: file.read_bytes() for file in Path(store.path).iterdir()} == before
    new = make(Path(store.path + "-new"))
    assert records(new) == KEPT and new.folder.state.keeps_records
    assert deadline_of(new.read("get", 0, b"k0001")) == deadline_of(record)
    assert new.read("status")["revision"] > revision and new.read("get", MODELS_BASE, SEQUENCE)
    assert next_id(new) > 1_000_000
    new.shutdown()


def test_intact_folder_is_reported_as_exact(store: Store) -> None:
    store.shutdown()
    assert "No damage was found" in run(store)


def test_report_says_when_the_data_is_from_a_checkpoint(tmp_path: Path) -> None:
    store = make(tmp_path / "old")
    put(store, b"synced", kept=True)
    store.sync()
    put(store, b"later", kept=True)
    store._close()
    report, found = salvaged(store)
    assert report["from_checkpoint"] and report["exact"] and list(found) == [b"synced"]


@pytest.mark.parametrize("part", ["meta pages", "catalogue", "root", "state file"])
def test_records_are_found_without_their_branch_pages(store: Store, part: str) -> None:
    store.shutdown()
    with LmdbFile(store.folder.file(DATA_FILE)) as file:
        root = int.from_bytes(dict(file.main_records())[b"database0\0"][-8:], "little")
    for page in {"meta pages": [0, 1], "catalogue": [file._main_root], "root": [root]}.get(part, []):
        spoil(store, page * PAGE)
    if part == "state file":
        Path(store.folder.file(STATE_FILE)).write_text("{")
    assert isinstance(Folder(store.path).refusal(), DamagedStore)
    report, found = salvaged(store)
    assert found == KEPT and not report["exact"]


def test_a_damaged_value_is_left_out_and_counted(store: Store) -> None:
    store.shutdown()
    data = Path(store.folder.file(DATA_FILE))
    data.write_bytes(data.read_bytes().replace(b"500 500 ", b"500 501 "))
    report, found = salvaged(store)
    assert KEPT.keys() - found.keys() == {b"k0500"} and report["unreadable"] == 1 and not report["exact"]


@pytest.mark.parametrize("size", [0, 100, 20 * PAGE + 7])
def test_a_truncated_file_gives_what_is_left(store: Store, size: int) -> None:
    store.shutdown()
    os.truncate(store.folder.file(DATA_FILE), size)
    report, found = salvaged(store)
    assert found.items() <= KEPT.items() and bool(found) == (size > PAGE) and not report["exact"]


@pytest.mark.parametrize("seed", range(12))
def test_a_torn_file_gives_most_records_and_invents_none(store: Store, seed: int) -> None:
    choose, disk = random.Random(seed), Disk(Path(store.path))
    for _ in range(30):
        key = b"k%04d" % choose.randrange(100)
        put(store, key, b"new " + key, kept=True)
        disk.note(None, "committed", None)
    store._close()
    Path(store.folder.file(DATA_FILE)).write_bytes(disk.cut(choose)[DATA_FILE])
    report, found = salvaged(store)
    found.pop(b"deleted", None)
    assert all(value in (KEPT[key], b"new " + key) for key, value in found.items())
    assert len(found) >= 850 and not report["exact"]


def mixed_after_writes(path: Path, seed: int, sizes: tuple[int, int], databases: int, step: int) -> Store:
    """Return a store whose pages or sectors are of two moments. Each value names its database and its key."""
    draw, store = random.Random(seed), make(path, durability="none")
    keys, size = [b"session:%03d" % number for number in range(sizes[0])], sizes[1]

    def write(database: int, key: bytes) -> None:
        value = val(b"%d %s " % (database, key) + draw.randbytes(size), kept=True)
        store.write("atomic", [], [("set", database, key, value, None, "always")])

    for database, key in itertools.product(range(databases), keys):
        write(database, key)
    data = Path(store.folder.file(DATA_FILE))
    versions = [data.read_bytes()]
    for _ in range(40):
        database, key = draw.randrange(databases), draw.choice(keys)
        write(database, key) if draw.random() < 0.8 else store.write("delete", database, key)
    versions.append(data.read_bytes())
    store._close()
    if step:
        parts = (draw.choice(versions)[at : at + step].ljust(step, b"\0") for at in range(0, len(versions[1]), step))
        data.write_bytes(b"".join(parts))
    return store


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sizes", "databases", "step"),
    [((60, 3000), 1, PAGE), ((60, 3000), 1, SECTOR), ((150, 60), 1, SECTOR), ((8, 60), 2, PAGE), ((100, 60), 2, PAGE)],
)
def test_no_value_is_saved_under_another_key(tmp_path: Path, sizes: tuple[int, int], databases: int, step: int) -> None:
    unattributed = saved = 0
    for seed in range(6):
        try:
            report = json.loads(run(mixed_after_writes(tmp_path / str(seed), seed, sizes, databases, step), "--json"))
        except CommandError as error:
            assert databases > 1 and "--guess-databases" in str(error)
            unattributed += 1
            continue
        assert report["unreadable"] < 10**6
        new = make(Path(report["folder"]))
        for number in range(databases):
            for key, record in Database(EmbeddedEngine(new).execute, number).rows():
                assert payload_of(record).startswith(b"%d %s " % (number, key))
        new.shutdown()
        unattributed, saved = unattributed + report["unattributed"], saved + report["records"]
    assert unattributed and (databases > 1 or saved > 2 * sizes[0])


def test_several_databases_are_saved_from_an_intact_file_or_on_request(tmp_path: Path) -> None:
    store = mixed_after_writes(tmp_path / "old", 1, (100, 3000), 2, 0)
    whole = json.loads(run(store, "--json"))
    assert whole["records"] > 180 and whole["unattributed"] == whole["unreadable"] == 0
    with LmdbFile(store.folder.file(DATA_FILE)) as file:
        root = int.from_bytes(dict(file.main_records())[b"database1\0"][-8:], "little")
    spoil(store, root * PAGE)
    shutil.rmtree(whole["folder"])
    with pytest.raises(CommandError, match=r"Nothing was saved.*--guess-databases"):
        run(store)
    assert json.loads(run(store, "--json", "--guess-databases"))["records"] > 90


def test_databases_are_not_merged_when_their_list_is_lost(tmp_path: Path, settings: Any) -> None:
    store = mixed_after_writes(tmp_path / "old", 1, (8, 60), 2, 0)
    data = Path(store.folder.file(DATA_FILE))
    data.write_bytes(data.read_bytes().replace(META_KEY, bytes(len(META_KEY))))
    entry = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": store.path}
    settings.CACHES = {"default": entry, "sessions": entry | {"OPTIONS": {"database": 1}}}
    with pytest.raises(CommandError, match=r"lost its list of databases.*--guess-databases"):
        run(store)
    assert "all records are in database 0" in run(store, "--guess-databases")


def test_an_impossible_count_is_not_reported(store: Store) -> None:
    store.shutdown()
    with DamagedFile(store.folder.file(DATA_FILE)) as file:
        tree = dict(file.main_records())[b"database0\0"]
    data = Path(store.folder.file(DATA_FILE))
    data.write_bytes(data.read_bytes().replace(tree, tree[:32] + b"\x7f" * 8 + tree[40:]))
    report, found = salvaged(store)
    assert found == KEPT and report["unreadable"] == 0


def test_wrong_folders_are_refused(store: Store, tmp_path: Path) -> None:
    with pytest.raises(CommandError, match="in use"):
        run(store)
    store.shutdown()
    for source, target, message in [
        (store.path, store.path, "not an empty folder"),
        (tmp_path / "missing", tmp_path / "new", "no data.mdb"),
        (store.path, store.folder.file(DATA_FILE) + "/new", "cannot be created"),
    ]:
        with pytest.raises(CommandError, match=message):
            call_command("keyspace_salvage", source, "--to", target)
    assert os.listdir(tmp_path) == ["old"]
