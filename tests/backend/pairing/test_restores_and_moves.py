"""Restores and copies pass the site's store on, and a move retires the old folder."""

import shutil
from pathlib import Path

import pytest

from django_keyspace.exceptions import WrongStore
from django_keyspace.store.files import moved_note
from tests.backend.pairing.conftest import Site
from tests.management.conftest import run
from tests.management.moves import succeed


def back_up(site: Site) -> Path:
    path = site.root / "monday.keyspace"
    succeed("keyspace_backup", "--alias", "records", "--to", path)
    return path


def assert_healthy(site: Site, objects: int) -> None:
    """Check that the site works with its store, both before and after its next write."""
    assert site.members.count() == objects
    succeed("keyspace_status", "--check", "--alias", "records")
    assert site.order() == objects + 1
    succeed("keyspace_status", "--check", "--alias", "records")


@pytest.mark.parametrize("is_older_than_the_row", [False, True])
@pytest.mark.parametrize("mode", ["--data", "--yes", "--keep-existing", "--replace"])
def test_a_restore_ends_the_refusal_of_a_running_worker(site: Site, mode: str, is_older_than_the_row: bool) -> None:
    if not is_older_than_the_row:
        site.migrate()
    site.order()
    backup = back_up(site)
    site.migrate()
    site.start()
    site.order()
    rows = site.rows()
    site.start("new")
    with pytest.raises(WrongStore):
        site.order()
    flags = ["--data", site.root / "new"] if mode == "--data" else ["--alias", "records", "--yes", mode]
    assert "Skipped" not in succeed("keyspace_restore", backup, *flags)
    assert_healthy(site, objects=1)
    assert site.rows() == rows


def test_a_rollback_to_a_backup_without_an_id_keeps_the_mark(site: Site) -> None:
    site.order()
    backup = back_up(site)
    site.migrate()
    site.start()
    site.order()
    succeed("keyspace_restore", backup, "--alias", "records", "--replace", "--yes")
    site.start()
    assert_healthy(site, objects=1)


def test_an_adopted_store_keeps_its_id_when_the_former_one_is_merged_in(live_site: Site) -> None:
    backup = back_up(live_site)
    live_site.start("second")
    succeed("keyspace_adopt", "records", "--yes")
    succeed("keyspace_restore", backup, "--alias", "records", "--yes")
    assert_healthy(live_site, objects=1)


def test_a_part_of_the_store_is_not_the_store(live_site: Site) -> None:
    live_site.records.set("tip", "text")
    live_site.start()
    succeed("keyspace_copy", "records", live_site.root / "part", "--prefix", ":1:tip")
    live_site.start("part")
    with pytest.raises(WrongStore, match="has lost its store"):
        live_site.records.get("tip")


def test_a_mark_alone_is_no_leftover(live_site: Site) -> None:
    live_site.start("second")
    succeed("keyspace_adopt", "records", "--yes")
    live_site.start("records")
    succeed("keyspace_copy", "records", live_site.root / "second")


@pytest.mark.parametrize("has_sql", [True, False])
def test_the_first_write_to_a_copy_retires_the_folder(site: Site, has_sql: bool) -> None:
    site.migrate() if has_sql else site.use_sql({})
    site.order()
    site.start()
    succeed("keyspace_copy", "records", site.root / "copy")
    site.start("copy")
    site.records.delete("session")
    site.start("records")
    with pytest.raises(WrongStore, match=f"has moved to {site.root / 'copy'}"):
        site.members.count()
    assert run("keyspace_status", "--check", "--alias", "records").code == 2
    assert "has moved" in run("keyspace_backup", "--alias", "records", "--to", site.root / "file").error
    succeed("keyspace_backup", "--location", site.root / "records", "--to", site.root / "file")

    succeed("keyspace_adopt", "records", "--yes")
    site.start("copy")
    assert site.order() == 2
    site.start("records")
    assert_healthy(site, objects=1)


def test_location_may_change_before_the_copy(live_site: Site) -> None:
    live_site.start("copy")
    succeed("keyspace_copy", live_site.root / "records", "records")
    assert_healthy(live_site, objects=1)
    live_site.start("records")
    with pytest.raises(WrongStore, match="has moved"):
        live_site.order()


@pytest.mark.parametrize("case", ["in use", "only read", "staging", "staging copies", "development", "replaced"])
def test_a_copy_that_is_no_move_retires_nothing(live_site: Site, case: str) -> None:
    site = live_site
    if case != "in use":
        site.start()
    if case == "staging copies":
        site.use_sqlite("staging.sqlite3")
        site.start("copy")
        succeed("keyspace_copy", site.root / "records", "records")
    else:
        succeed("keyspace_copy", "records", site.root / "copy")
    if case == "replaced":  # another store has the folder's path
        backup = back_up(site)
        site.start("copy")
        shutil.rmtree(site.root / "records")
        succeed("keyspace_restore", backup, "--data", site.root / "records")
    if case == "staging":
        site.use_sqlite("staging.sqlite3")
    site.start("copy", debug=case == "development")
    site.members.count() if case == "only read" else site.order()
    site.use_sqlite("db.sqlite3")
    site.start("records")
    assert_healthy(site, objects=1)


def test_the_other_databases_of_a_folder_stay_in_use(live_site: Site) -> None:
    live_site.start()
    succeed("keyspace_copy", "records", live_site.root / "copy", "--database", 0)
    live_site.start("copy")
    live_site.order()
    live_site.start("records", database=1, model_prefix="blog")
    assert live_site.order() == 1


def test_the_stored_form_of_the_note(tmp_path: Path) -> None:
    note = b'{"format": 1, "databases": {"0": "keyspace://10.0.0.1:7080/1"}}'
    moved_note.note_move(str(tmp_path), 0, "keyspace://10.0.0.1:7080/1")
    assert [(path.name, path.read_bytes()) for path in tmp_path.iterdir()] == [("keyspace.moved", note)]
    assert moved_note.new_locations(str(tmp_path)) == {0: "keyspace://10.0.0.1:7080/1"}
