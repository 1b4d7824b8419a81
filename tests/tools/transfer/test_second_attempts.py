"""Copies, backups and restores that are repeated after an interruption, or run twice at once."""

import errno
import os
import shutil
import signal
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import cache, caches

from django_keyspace._platform import IS_WINDOWS
from django_keyspace.exceptions import ConfigurationError, NoConnection, NoSpace, StorageError
from django_keyspace.node.io.disk import HostDisk
from django_keyspace.node.state.data_folder import DataFolder
from django_keyspace.operations import MODELS_BASE
from django_keyspace.store import forget_store, open_store
from django_keyspace.tools.output import progress
from django_keyspace.tools.transfer import backup_file, object_copy, record_copy, run_lock
from django_keyspace.tools.transfer.record_pages import Database
from django_keyspace.tools.transfer.restore import restore_folder, restore_member
from tests.management.conftest import Place, alias_at, run
from tests.management.moves import forget_models as forget_models
from tests.management.moves import member_model, succeed

MEMBER = ("--id", "n1", "--advertise", "127.0.0.1:1")
needs_posix = pytest.mark.skipif(IS_WINDOWS, reason="needs SIGKILL or a member of a cluster")


@pytest.fixture(autouse=True)
def two_stores(settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "old"), "new": alias_at(tmp_path / "new")}
    monkeypatch.chdir(tmp_path)


@contextmanager
def outage(is_due: Callable[[Database, list[tuple[bytes, bytes]]], bool]) -> Iterator[None]:
    """Make the target of a copy unreachable when it is about to get certain rows."""
    put = Database.put

    def put_or_fail(database: Database, rows: Any, *more: Any, **options: Any) -> int:
        if is_due(database, rows):
            raise NoConnection("The node has gone.")
        return put(database, rows, *more, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Database, "put", put_or_fail)
        yield


# --- Resumed copies -------------------------------------------------------------------------------------------------------

RESUMABLE = ("keyspace_copy", "default", "new", "--mark", "mark")


def stop_after_database_0(*flags: str) -> None:
    with outage(lambda database, rows: database.number == MODELS_BASE and not rows):
        assert "To resume" in str(run(*RESUMABLE, *flags).error)


def test_a_resumed_copy_brings_what_has_changed(place: Place, settings: Any) -> None:
    settings.CACHES = settings.CACHES | {"new": alias_at(place.location)}
    new = caches["new"]
    members = member_model().objects
    cache.set_many({"same": 1, "changed": 1, "touched": 1, "lost": 1, "deleted": 1})
    for key in ("small", "large"):
        cache.hset(key, mapping=dict.fromkeys(range(3 if key == "small" else 1000), "x" * 20))
    for email in "ab":
        members.create(email=email)
    stop_after_database_0()

    cache.set_many({"added": 2, "changed": 2})
    cache.touch("touched", 3600)
    cache.delete("deleted")
    new.delete("lost")
    for key in ("small", "large"):
        cache.hset(key, 2, "y" * 20)
    members.filter(email="a").update(plan="paid")
    members.create(email="c")
    succeed(*RESUMABLE)
    assert new.get_many(["same", "added", "changed", "lost"]) == {"same": 1, "added": 2, "changed": 2, "lost": 1}
    assert 0 < new.ttl("touched") <= 3600
    assert new.get("deleted") == 1, "a merge deletes no key"
    assert all(new.hgetall(key) == cache.hgetall(key) for key in ("small", "large"))
    assert [member.email for member in members.using("new").filter(plan="free")] == ["b", "c"]
    succeed("keyspace_check_models", "moves", "--using", "new")


@pytest.mark.parametrize("longer", ["default", "new"])
def test_a_resumed_copy_compares_a_collection_to_its_end(longer: str) -> None:
    cache.rpush("queue", "a", "b")
    stop_after_database_0()
    caches[longer].rpush("queue", "c")
    succeed(*RESUMABLE)
    assert caches["new"].lrange("queue", 0, -1) == cache.lrange("queue", 0, -1)


def test_a_resumed_copy_fills_a_target_that_was_deleted(tmp_path: Path) -> None:
    members = member_model().objects
    members.create(email="a")
    cache.set("key", 1)
    stop_after_database_0()
    caches["new"].shutdown()
    shutil.rmtree(tmp_path / "new")
    succeed(*RESUMABLE)
    assert caches["new"].get("key") == 1
    assert members.using("new").get(email="a")


def test_a_resumed_copy_counts_what_it_checks_without_writing_it(monkeypatch: pytest.MonkeyPatch) -> None:
    members = member_model().objects
    members.create(email="a")
    cache.set("key", 1)
    cache.rpush("large", *range(5000))
    stop_after_database_0()
    monkeypatch.setattr(progress, "_LOG_INTERVAL_S", 0)
    monkeypatch.setattr(record_copy.RecordCopy, "_raise_tokens", lambda copy: None)
    revision = run("keyspace_status", "--alias", "new", "--json").json["revision"]
    ran = run(*RESUMABLE)
    assert run("keyspace_status", "--alias", "new", "--json").json["revision"] == revision
    assert ran.out.startswith("5 records copied"), "two keys, and an object with two entries"
    assert "Checking" in ran.err
    assert "Copied 1 of" in ran.err
    assert "Replaced" not in ran.err


# --- Resumed copies that keep what exists ---------------------------------------------------------------------------------

KEEPING = (*RESUMABLE, "--keep-existing")


def emails_in_target(members: Any) -> str:
    succeed("keyspace_check_models", "moves", "--using", "new")
    return "".join(sorted(member.email for member in members.using("new").filter(plan="free")))


def test_a_resumed_merge_revives_nothing_that_the_target_has_deleted(place: Place, settings: Any) -> None:
    settings.CACHES = settings.CACHES | {"new": alias_at(place.location)}
    new = caches["new"]
    members = member_model().objects
    cache.set_many({"same": 1, "edited": 1, "ended": 1})
    cache.sadd("cart", "tea")
    for email in "ab":
        members.create(email=email)
    stop_after_database_0("--keep-existing")
    new.delete_many(["ended", "cart"])
    new.set("edited", 2)
    members.using("new").filter(email="a").delete()

    said = succeed(*KEEPING)
    assert new.get_many(new.keys()) == {"same": 1, "edited": 2}
    assert emails_in_target(members) == "b"
    assert "already had 1 record," in said
    assert "Left out 2 records and 1 object that the target lacks" in said

    assert "again without --mark" in said
    assert "Left out" not in succeed("keyspace_copy", "default", "new", "--keep-existing")
    assert sorted(new.keys()) == ["cart", "edited", "ended", "same"]
    assert emails_in_target(members) == "ab"


def test_a_second_interruption_does_not_move_the_mark_back() -> None:
    cache.set("ended", 1)
    stop_after_database_0("--keep-existing")
    caches["new"].delete("ended")
    with outage(lambda database, rows: database.number == MODELS_BASE):
        assert run(*KEEPING).error is not None
    assert "Left out 1 record that" in succeed(*KEEPING)
    assert caches["new"].keys() == []


@contextmanager
def room_for_one_of(prefix: bytes) -> Iterator[None]:
    """Let the target of a copy fill up after the first of the keys with a prefix."""
    put = Database.put

    def put_one(database: Database, rows: Any, *more: Any, **options: Any) -> int:
        if not any(key.startswith(prefix) for key, _ in rows):
            return put(database, rows, *more, **options)
        put(database, rows[:1], *more, **options)
        raise NoSpace("The store is full.")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Database, "put", put_one)
        yield


def test_the_mark_covers_what_has_arrived_of_a_page() -> None:
    cache.set_many({"a": 1, "b": 1})
    with room_for_one_of(b":1:"):
        assert "is full" in str(run(*KEEPING).error)
    assert caches["new"].delete("a")
    succeed(*KEEPING)
    assert caches["new"].keys() == ["b"]


@pytest.mark.parametrize("loses_schema", [False, True])
def test_the_mark_covers_the_first_objects_of_a_new_model(loses_schema: bool, tmp_path: Path) -> None:
    members = member_model().objects
    for email in "abc":
        members.create(email=email)
    with room_for_one_of(object_copy.OBJECT):
        assert "is full" in str(run(*KEEPING).error)
    if loses_schema:
        caches["new"].shutdown()
        shutil.rmtree(tmp_path / "new")
    else:
        members.using("new").get(pk=1).delete()
    assert "Left out 1 object that" in succeed(*KEEPING)
    assert emails_in_target(members) == "bc"
    members.using("new").create(email="a")  # no entry has kept the unique value


def test_the_mark_covers_the_first_objects_of_a_merged_model(monkeypatch: pytest.MonkeyPatch) -> None:
    members = member_model().objects
    members.using("new").create(pk=9, email="z")
    for email in "abc":
        members.create(email=email)
    replace = object_copy.ModelCopy._write_block

    def replace_once(*arguments: Any) -> Any:
        if members.using("new").count() > 1:
            raise NoConnection("The node has gone.")
        return replace(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(object_copy, "_BLOCK_OBJECTS", 1)
        patch.setattr(object_copy.ModelCopy, "_write_block", replace_once)
        assert "has gone" in str(run(*KEEPING).error)
    members.using("new").get(email="a").delete()
    assert "Left out 1 object that" in succeed(*KEEPING)
    assert emails_in_target(members) == "bcz"


@pytest.mark.parametrize("command", ["keyspace_copy default new", "keyspace_restore backup --alias new"])
def test_a_merge_says_what_the_target_already_had(command: str, place: Place, settings: Any) -> None:
    settings.CACHES = settings.CACHES | {"new": alias_at(place.location)}
    new = caches["new"]
    members = member_model().objects
    cache.set_many({"both": 1, "old": 1})
    new.set("both", 2)
    for one in (cache, new):
        one.sadd("small", "tea")
        one.rpush("large", *range(2500))
    for email in "abc":
        members.create(email=email)
    for email in "zb":
        members.using("new").create(email=email)
    succeed("keyspace_backup", "--alias", "default", "--to", "backup")

    said = succeed(*command.split(), "--keep-existing")
    assert "The target already had 3 records and 2 objects," in said
    assert "moves.member: left out 1 object (key 1) that the target has with other content" in said
    assert emails_in_target(members) == "bcz"
    result = run(*command.split(), "--keep-existing", "--json").json
    assert (result["records"], result["existing_records"], result["existing_objects"]) == (0, 4, 3)
    assert "already had" not in succeed(*command.split(), "--yes")


def test_a_script_can_read_the_count_of_a_merge() -> None:
    cache.set_many({"both": 1, "old": 1})
    caches["new"].set("both", 2)
    (line,) = succeed("keyspace_copy", "default", "new", "--keep-existing").splitlines()
    assert line.startswith("1 record copied")
    assert "already had 1 record" in line


def test_a_restore_does_not_take_an_edited_object_for_another_one() -> None:
    members = member_model().objects
    members.create(email="a")
    succeed("keyspace_backup", "--alias", "default", "--to", "backup")
    members.update(plan="paid")
    said = succeed("keyspace_restore", "backup", "--alias", "default", "--keep-existing")
    assert "(key 1) that the target has with other content. That is expected after an edit." in said


# --- Repeated copies of models --------------------------------------------------------------------------------------------


@pytest.fixture
def members() -> Any:
    """Three objects, of which an interrupted copy has written only the index entries."""
    objects = member_model().objects
    for email in "abc":
        objects.create(email=email)
    with outage(lambda database, rows: any(key.startswith(object_copy.OBJECT) for key, _ in rows)):
        assert run("keyspace_copy", "default", "new").error is not None
    return objects


def assert_copied(members: Any, emails: str) -> None:
    copied = members.using("new").filter(plan="free")
    assert copied.count() == len(emails)
    assert sorted(member.email for member in copied) == list(emails)
    succeed("keyspace_check_models", "moves", "--using", "new")


@pytest.mark.parametrize("flag", ["--yes", "--keep-existing"])
def test_a_repeated_copy_drops_the_entries_of_deleted_objects(members: Any, flag: str) -> None:
    members.filter(email__in=["a", "b"]).delete()
    members.create(email="b")
    assert "skipped" not in succeed("keyspace_copy", "default", "new", flag)
    assert_copied(members, "bc")


def test_a_repeated_copy_of_an_emptied_model(members: Any) -> None:
    members.all().delete()
    succeed("keyspace_copy", "default", "new", "--yes")
    assert_copied(members, "")


def test_a_repeated_copy_drops_the_entries_of_an_object_that_it_skips(members: Any) -> None:
    members.filter(email="a").update(email="d")
    members.using("new").create(email="d")
    assert "skipped 1 object" in str(run("keyspace_copy", "default", "new", "--yes").error)
    assert_copied(members, "bcd")


@contextmanager
def written_before_the_objects(write: Callable[[], object]) -> Iterator[None]:
    """Let the site write once, after a copy has read the source's index entries."""
    pages = Database.pages
    writes = [write]

    def write_after(database: Database, prefix: bytes = b"") -> Any:
        yield from pages(database, prefix)
        if writes and prefix.startswith(object_copy.UNIQUE):
            writes.pop()()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Database, "pages", write_after)
        yield
    assert not writes


@pytest.fixture(params=["empty", "in use"])
def live_members(request: pytest.FixtureRequest) -> Any:
    """Two objects in the source. A target that knows their model takes them in a merge."""
    objects = member_model().objects
    if request.param == "in use":
        objects.using("new").create(email="gone").delete()
    objects.create(email="a", plan="paid")
    objects.create(email="b")
    return objects


def edit_and_add(members: Any) -> None:
    members.filter(email="a").update(plan="free")
    members.create(email="c")


@pytest.mark.parametrize("flag", ["--yes", "--keep-existing"])
@pytest.mark.parametrize("then", ["nothing", "delete", "update"])
def test_a_repeated_copy_indexes_what_the_site_wrote_during_the_first(live_members: Any, flag: str, then: str) -> None:
    source_state = object_copy.ModelCopy._source_state

    def fail_at_the_end(copy: object_copy.ModelCopy) -> Any:
        if copy.target.has_prefix(object_copy.OBJECT):
            raise NoConnection("The node has gone.")
        return source_state(copy)

    with written_before_the_objects(lambda: edit_and_add(live_members)), pytest.MonkeyPatch.context() as patch:
        patch.setattr(object_copy.ModelCopy, "_source_state", fail_at_the_end)
        assert "has gone" in str(run("keyspace_copy", "default", "new", "--yes").error)
    if then == "delete":
        live_members.exclude(email="b").delete()
    elif then == "update":
        live_members.filter(email="a").update(email="d")
    assert "reindex" not in succeed("keyspace_copy", "default", "new", flag)
    assert_copied(live_members, {"nothing": "abc", "delete": "b", "update": "bcd"}[then])


def test_each_copy_asks_for_the_reindex_that_the_target_needs(live_members: Any) -> None:
    with written_before_the_objects(lambda: edit_and_add(live_members)):
        assert succeed("keyspace_copy", "default", "new", "--yes").count("Run keyspace_reindex") == 1
    assert live_members.using("new").get(email="a").plan == "free"
    assert succeed("keyspace_copy", "default", "new", "--yes").count("Run keyspace_reindex") == 1
    succeed("keyspace_reindex", "moves", "--using", "new")
    assert "reindex" not in succeed("keyspace_copy", "default", "new", "--yes")
    assert_copied(live_members, "abc")


def test_entries_that_the_site_writes_during_a_merge_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    members = member_model().objects
    members.create(email="a")
    succeed("keyspace_copy", "default", "new")
    in_target = members.using("new")
    rows = Database.rows
    steps = {
        b"i": lambda: [in_target.create(email=email) for email in "bc"],
        b"done": lambda: (in_target.filter(email="c").delete(), in_target.create(email="c")),
    }
    drop_orphans = object_copy.ModelCopy._drop_orphans

    def create_after_the_objects_are_read(database: Database, prefix: bytes = b"") -> Any:
        if prefix == b"imoves.member\0":  # only the target is scanned for all indexes at once
            steps.pop(b"i", list)()
        return rows(database, prefix)

    def pass_on_a_unique_value(*arguments: Any) -> None:
        steps.pop(b"done", list)()
        drop_orphans(*arguments)

    monkeypatch.setattr(Database, "rows", create_after_the_objects_are_read)
    monkeypatch.setattr(object_copy.ModelCopy, "_drop_orphans", pass_on_a_unique_value)
    succeed("keyspace_copy", "default", "new", "--yes")
    assert not steps
    assert_copied(members, "abc")


# --- Repeated merges ------------------------------------------------------------------------------------------------------


# --- Backups --------------------------------------------------------------------------------------------------------------


@pytest.fixture
def backup(tmp_path: Path) -> str:
    cache.set("key", 1)
    (tmp_path / "backups").mkdir()
    succeed("keyspace_backup", "--to", "backups/file")
    return "backups/file"


def test_a_second_backup_to_the_same_name_is_refused(backup: str, monkeypatch: pytest.MonkeyPatch) -> None:
    verify = backup_file.verify

    def start_others(path: str) -> Any:
        monkeypatch.setattr(backup_file, "verify", verify)
        for _ in range(2):  # a refused run leaves the lock alone
            assert "Another backup" in str(run("keyspace_backup", "--to", os.path.abspath(backup)).error)
        succeed("keyspace_backup", "--to", "backups/other")
        return verify(path)

    monkeypatch.setattr(backup_file, "verify", start_others)
    succeed("keyspace_backup", "--to", backup)
    succeed("keyspace_restore", backup, "--check")
    assert sorted(os.listdir("backups")) == ["file", "other"]


def test_a_backup_replaces_the_files_of_a_killed_one(backup: str) -> None:
    for name in (".file.partial.lock", ".file.partial.new", ".file.lock"):
        Path("backups", name).touch()
    succeed("keyspace_backup", "--to", backup)
    assert sorted(os.listdir("backups")) == [".file.lock", "file"]


@pytest.mark.parametrize(
    "command", ["keyspace_backup --to file", "keyspace_dump_models moves --output file", " ".join(RESUMABLE)]
)
def test_files_can_be_written_to_a_share_that_refuses_chmod(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*arguments: Any, **options: Any) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    member_model().objects.create(email="a")
    monkeypatch.setattr(os, "chmod", refuse)
    succeed(*command.split())


def test_a_backup_to_a_file_system_without_locks(backup: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(descriptor: int, operation: int) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(run_lock, "flock", refuse)
    assert "verified" in succeed("keyspace_backup", "--to", backup)


@needs_posix
def test_every_user_can_read_a_lock_file() -> None:
    umask = os.umask(0o077)
    try:
        with run_lock.run_lock("lock", ""):
            assert stat.S_IMODE(os.stat("lock").st_mode) == 0o644
    finally:
        os.umask(umask)


def refuse_to_open(monkeypatch: pytest.MonkeyPatch, *, is_readable: bool) -> None:
    """Make existing files look like another user's, even to root."""
    system_open = os.open

    def open_as_stranger(path: str, flags: int, *more: Any, **options: Any) -> int:
        is_refused = flags & os.O_RDWR or not is_readable
        if path == "lock" and is_refused and not flags & os.O_EXCL:
            raise PermissionError(errno.EACCES, "Permission denied")
        return system_open(path, flags, *more, **options)

    monkeypatch.setattr(os, "open", open_as_stranger)


@needs_posix
@pytest.mark.parametrize("is_nfs", [False, True])
def test_the_lock_file_of_another_user_excludes_only_while_it_is_held(
    is_nfs: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    flock = run_lock.flock

    def flock_as_on_nfs(descriptor: int, operation: int) -> None:
        if operation == run_lock.LOCK_EXCLUSIVE:
            os.write(descriptor, b"")  # raises EBADF unless the file is open for writing
        flock(descriptor, operation)

    if is_nfs:
        monkeypatch.setattr(run_lock, "flock", flock_as_on_nfs)
    refuse_to_open(monkeypatch, is_readable=True)
    with run_lock.run_lock("lock", ""):
        with pytest.raises(ConfigurationError, match="held"), run_lock.run_lock("lock", "held"):
            pass
        assert os.path.exists("lock")
    Path("lock").touch()
    with run_lock.run_lock("lock", "held"):
        pass
    assert not os.path.exists("lock")


@needs_posix
def test_an_unreadable_lock_file_is_left_to_the_operator(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("lock").touch()
    refuse_to_open(monkeypatch, is_readable=False)
    with pytest.raises(StorageError, match="delete that file"), run_lock.run_lock("lock", ""):
        pass
    assert os.path.exists("lock")


@needs_posix
def test_a_lock_file_that_its_holder_has_just_deleted_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    flock = run_lock.flock

    def delete_first(descriptor: int, operation: int) -> None:
        monkeypatch.setattr(run_lock, "flock", flock)
        os.remove("lock")
        flock(descriptor, operation)

    monkeypatch.setattr(run_lock, "flock", delete_first)
    with run_lock.run_lock("lock", ""), pytest.raises(ConfigurationError, match="held"):
        run_lock.run_lock("lock", "held").__enter__()


# --- Restores -------------------------------------------------------------------------------------------------------------

KINDS = [pytest.param((), id="store"), pytest.param(MEMBER, id="member", marks=needs_posix)]


def restore(backup: str, flags: tuple[str, ...], advance: Callable[[int], None]) -> None:
    if flags:
        restore_member(backup, "data", "n1", "127.0.0.1:1", advance)
    else:
        restore_folder(backup, "data", advance)


def assert_restored(folder: str, flags: tuple[str, ...]) -> None:
    if flags:
        assert sorted(os.listdir(folder)) == ["journal", "node.json", "snapshots"]
        (snapshot,) = Path(folder, "snapshots").iterdir()
        folder = f"{folder}-unpacked"
        succeed("keyspace_restore", snapshot, "--data", folder)
    store = open_store(os.path.abspath(folder))
    try:
        assert store.read("exists", 0, b":1:key")
    finally:
        forget_store(store)


@pytest.mark.slow
@pytest.mark.parametrize("flags", KINDS)
def test_a_restore_can_be_repeated_after_any_step(backup: str, flags: tuple[str, ...]) -> None:
    """A copy of the folder is what a kill at that moment would leave."""
    leftovers: list[str] = []

    def then_copy(step: Callable[..., Any]) -> Callable[..., Any]:
        def copying(*arguments: Any) -> Any:
            result = step(*arguments)
            if not any(os.path.exists(f"data/{name}") for name in ("node.json", "data.mdb")):
                leftovers.append(shutil.copytree("data", f"killed-{len(leftovers)}"))
            return result

        return copying

    with pytest.MonkeyPatch.context() as patch:
        for name in ("make_folder", "create", "rename", "remove"):
            patch.setattr(HostDisk, name, then_copy(getattr(HostDisk, name)))
        restore(backup, flags, lambda size_bytes: None)
    assert len(leftovers) > 3
    for folder in leftovers:
        with pytest.raises(StorageError, match="Run keyspace_restore again"):
            DataFolder(folder, "n1")
        succeed("keyspace_restore", backup, "--data", folder, *flags)
        assert_restored(folder, flags)


@pytest.mark.slow
@needs_posix
def test_a_killed_restore_of_a_member_holds_no_lock_and_is_no_store(backup: str) -> None:
    script = (
        "import os, signal, sys\n"
        "from django_keyspace.tools.transfer.restore import restore_member\n"
        "restore_member(sys.argv[1], 'data', 'n1', '127.0.0.1:1', lambda size: os.kill(os.getpid(), signal.SIGKILL))\n"
    )
    package_root = Path(run_lock.__file__).parents[3]
    environment = {**os.environ, "PYTHONPATH": str(package_root)}
    killed = subprocess.run([sys.executable, "-c", script, backup], env=environment, check=False)
    assert killed.returncode == -signal.SIGKILL
    store = open_store(os.path.abspath("data"))
    with pytest.raises(StorageError, match="Restore a backup"):
        store.read("status")
    forget_store(store)
    succeed("keyspace_restore", backup, "--data", "data", *MEMBER)
    assert_restored("data", MEMBER)


@pytest.mark.parametrize("flags", KINDS)
def test_a_second_restore_to_the_same_folder_is_refused(backup: str, flags: tuple[str, ...]) -> None:
    errors = []
    restore(backup, flags, lambda size: errors.append(run("keyspace_restore", backup, "--data", "data", *flags).error))
    assert errors
    assert all("Another restore" in str(error) for error in errors)
    assert_restored("data", flags)


@pytest.mark.parametrize("flags", KINDS)
@pytest.mark.parametrize(
    "files",
    [
        pytest.param("journal/1 snapshots/1", id="member without its identity"),
        pytest.param("data.mdb.new/ journal/1 snapshots/1 generation.json", id="member that has run"),
        pytest.param("data.mdb.new keyspace.json", id="copy of a compaction"),
    ],
)
def test_a_restore_deletes_no_files_that_only_look_like_leftovers(
    backup: str, flags: tuple[str, ...], files: str
) -> None:
    for name in files.split():
        Path("data", os.path.dirname(name)).mkdir(parents=True, exist_ok=True)
        Path("data", name).touch()
    assert "Nothing was restored" in str(run("keyspace_restore", backup, "--data", "data", *flags).error)
    assert all(Path("data", name).exists() for name in files.split())
