"""Ownership of the files that root creates. No file may get the descriptor of standard output."""

import os
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from django_keyspace.node.state.data_folder import DataFolder
from django_keyspace.store import Store
from django_keyspace.store.files import file_ownership, incidents
from tests.store.helpers import got, put, small_options

SITE = 65534
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")


def owners(folder: Path) -> dict[str, int]:
    return {path.relative_to(folder).as_posix(): path.lstat().st_uid for path in [folder, *folder.rglob("*")]}


@pytest.fixture
def of_the_site(tmp_path: Path) -> Path:
    folder = tmp_path / "site"
    folder.mkdir()
    os.chown(folder, SITE, SITE)
    return folder


@as_root
def test_files_created_by_root_belong_to_the_store_owner(of_the_site: Path) -> None:
    path = of_the_site / "deep" / "cache"
    for _ in range(2):
        store = Store(str(path), small_options(durability="interval"))
        put(store, b"k")
        store.shutdown()
    store.folder.set_aside("a test")
    put(store, b"k")
    store.shutdown()
    found = owners(of_the_site)
    assert found.keys() >= {"deep/cache/data.mdb", "deep/cache/keyspace.json", "deep/cache/data.mdb.damaged"}
    assert set(found.values()) == {SITE}, found


@as_root
def test_files_left_by_root_are_returned_to_the_owner(of_the_site: Path) -> None:
    """An earlier release left files owned by root after root ran a command."""
    store = Store(str(of_the_site), small_options())
    put(store, b"k")
    store.shutdown()
    os.chown(of_the_site / "keyspace.json", 0, 0)
    assert got(store, b"k") == b"v"
    store.shutdown()
    assert set(owners(of_the_site).values()) == {SITE}


@as_root
def test_replaced_file_keeps_its_owner_in_a_root_owned_folder(tmp_path: Path) -> None:
    store = Store(str(tmp_path), small_options(durability="interval"))
    put(store, b"k")
    store.shutdown()
    os.chown(tmp_path / "keyspace.json", SITE, SITE)
    put(store, b"k")
    assert owners(tmp_path)["keyspace.json"] == SITE
    store.shutdown()


@as_root
def test_root_does_not_chown_link_targets(of_the_site: Path, tmp_path: Path) -> None:
    for name, link in [("linked", os.symlink), ("named twice", os.link)]:
        target = tmp_path / f"target of {name}"
        target.write_text("root's")
        link(target, of_the_site / name)
        os.close(file_ownership.create_file(str(of_the_site / name)))
        file_ownership.give_to_owner(str(of_the_site / name))
        assert target.stat().st_uid == 0


@as_root
def test_node_files_belong_to_the_folder_owner(of_the_site: Path) -> None:
    folder = DataFolder(str(of_the_site / "node"), "n1")
    folder.release()
    found = owners(of_the_site)
    assert found["node/node.lock"] == found["node"] == SITE


def write_as(user: int, group: int, folder: Path) -> int:
    """Have a process of another user, and of a group, count in a store. Return its exit code: what it counted."""
    child = os.fork()
    if not child:
        try:
            os.setgroups([group])
            os.setgid(user)
            os.setuid(user)
            os.umask(0o077)
            store = Store(str(folder), small_options(durability="interval"))
            count = store.write("incr", 0, b"n", 1, 0, None, 0)
            store.shutdown()
            os._exit(count)
        finally:
            os._exit(100)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@as_root
def test_group_members_can_use_a_shared_folder(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as open_to_all:  # on macOS, the default folder is private
        os.chmod(open_to_all, 0o755)
        folder, group = Path(open_to_all, "cache"), 60_000
        folder.mkdir()
        os.chown(folder, SITE, group)
        folder.chmod(0o2770)
        assert [write_as(user, group, folder) for user in (60_001, 60_002, 60_001)] == [1, 2, 3]
        assert {path.stat().st_gid for path in folder.iterdir()} == {group}
        assert write_as(60_003, 60_003, folder) == 100
        store = Store(str(folder), small_options())
        assert store.write("incr", 0, b"n", 1, 0, None, 0) == 4, "root, too"
        store.shutdown()
        assert write_as(60_002, group, folder) == 5


def test_files_are_private_in_any_other_folder(tmp_path: Path) -> None:
    for mode in (0o700, 0o770, 0o2750, 0o2777, 0o1777):
        tmp_path.chmod(mode)
        os.close(file_ownership.create_file(str(tmp_path / f"{mode:o}")))
        assert stat.S_IMODE((tmp_path / f"{mode:o}").stat().st_mode) == 0o600


def test_a_store_is_private_in_a_folder_that_others_can_read(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    store = Store(str(tmp_path), small_options(durability="interval"))
    put(store, b"k", kept=True)
    store.shutdown()
    assert {stat.S_IMODE(path.stat().st_mode) for path in tmp_path.iterdir()} == {0o600}


def test_a_hard_link_in_a_shared_folder_is_not_opened_to_the_group(tmp_path: Path) -> None:
    tmp_path.chmod(0o2770)
    (tmp_path / "target").touch(0o600)
    os.link(tmp_path / "target", tmp_path / "link")
    file_ownership.give_to_owner(str(tmp_path / "link"))
    assert stat.S_IMODE((tmp_path / "target").stat().st_mode) == 0o600


def test_incidents_are_not_written_through_a_link(tmp_path: Path) -> None:
    (tmp_path / "target").touch()
    (tmp_path / incidents.INCIDENTS_FILE).symlink_to("target")
    incidents.watch(str(tmp_path))
    incidents.count(str(tmp_path), "damaged")
    assert (tmp_path / "target").read_bytes() == b""


def test_new_folders_are_private(tmp_path: Path) -> None:
    file_ownership.make_folders(str(tmp_path / "a" / "b"))
    assert stat.S_IMODE((tmp_path / "a").stat().st_mode) == stat.S_IMODE((tmp_path / "a" / "b").stat().st_mode) == 0o700
    (tmp_path / "file").write_text("")
    with pytest.raises(FileExistsError):
        file_ownership.make_folders(str(tmp_path / "file"))


WITHOUT_STANDARD_FILES = """
import os, sys
os.closerange(0, 3)
from django_keyspace.store import Store
from tests.store.helpers import got, put, small_options
store = Store(sys.argv[1], small_options(durability="interval"))
put(store, b"k")
for number in (0, 1, 2):
    if os.path.isfile(number):
        os._exit(3)
os.system("echo words that nobody reads; echo more >&2")
store.shutdown()
os._exit(0 if got(store, b"k") == b"v" else 4)
"""


def test_process_without_standard_streams_does_not_print_into_the_store(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", WITHOUT_STANDARD_FILES, str(tmp_path)], timeout=60, check=False)
    assert done.returncode == 0
    for path in tmp_path.iterdir():
        assert b"words that" not in path.read_bytes()
