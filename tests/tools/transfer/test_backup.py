"""Backups of stores in use, and restores."""

import os
import shutil
import signal
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import cache, caches

from django_keyspace._platform import IS_WINDOWS, user_id
from django_keyspace.client.remote import RemoteEngine
from django_keyspace.exceptions import StorageError
from django_keyspace.protocol.addresses import parse_location
from django_keyspace.store import Store, forget_store, open_store
from django_keyspace.testing import RunningNode, running_cluster, running_node
from django_keyspace.testing.cluster import _free_ports, await_found
from django_keyspace.tools.targets import target_from
from django_keyspace.tools.transfer import backup as backup_module
from django_keyspace.tools.transfer.backup import make_backup, source_of
from tests.management.conftest import CLUSTER, Place, alias_at, run
from tests.management.samples import MODELS, contents, fill

pytestmark = pytest.mark.node


def backed_up(place: Place, file: Path, *flags: str) -> dict[str, Any]:
    ran = run("keyspace_backup", "--location", place.location, "--to", file, "--json", *flags)
    found: dict[str, Any] = ran.json
    return found


def opened(folder: Path) -> Store:
    return open_store(folder)


def test_full_restore_into_a_folder(place: Place, tmp_path: Path) -> None:
    fill(place)
    made = backed_up(place, tmp_path / "backup")
    place.put("later", "x")
    assert made["records"] == 304 and made["model_records_by_database"][0] == 1 and made["expiries"] == 2
    assert made["size_bytes"] == os.path.getsize(tmp_path / "backup") and made["source"] == place.kind

    ran = run("keyspace_restore", tmp_path / "backup", "--data", tmp_path / "new", "--json")
    assert ran.json["records"] == 304
    store = opened(tmp_path / "new")
    try:
        assert not store.read("exists", 0, b"later")
        place.engine.execute("delete", 0, b"later")
        assert contents(store) == contents(place.engine)
        assert 0 < store.read("ttl", 0, b"short") <= 3_600_000
        assert 0 < store.read("ttl", 0, b"named") <= 3_600_000
        store.write("remove_expiry", 0, b"named")
        assert 3_600_000 < store.read("ttl", 0, b"named") <= 7_200_000
        store.write("set", 0, b"to come", (2, 0, b"x"), None, "always")
        assert 0 < store.read("ttl", 0, b"to come") <= 3_600_000
    finally:
        forget_store(store)


@pytest.mark.exhaustive
def test_full_restore_into_a_store_in_use(place: Place, tmp_path: Path) -> None:
    fill(place)
    backed_up(place, tmp_path / "backup")
    before = contents(place.engine)
    for database in (0, 2, MODELS):
        place.engine.execute("clear", database, True)
        place.engine.execute("clear_expiries", database)
    place.put("mine", "stays", database=1)
    place.put("key 001", "is overwritten")

    ran = run("keyspace_restore", tmp_path / "backup", "--location", place.location, "--json")
    assert ran.error is not None and "Nothing was changed" in ran.error and "--yes" in ran.error
    ran = run("keyspace_restore", tmp_path / "backup", "--location", place.location, "--json", "--yes")
    assert ran.json["records"] == 305 and place.has("mine", 1)
    assert contents(place.engine) == before
    place.engine.execute("remove_expiry", 0, b"named")
    assert 3_600_000 < place.engine.execute("ttl", 0, b"named") <= 7_200_000


def test_one_database_alone(place: Place, tmp_path: Path) -> None:
    fill(place)
    backed_up(place, tmp_path / "backup")
    for database in (0, 2):
        place.engine.execute("clear", database, True)
    ran = run("keyspace_restore", tmp_path / "backup", "--location", place.location, "--json", "--database", 2)
    assert ran.json["records"] == 1
    assert place.has("other", 2) and not place.has("cached")


def test_backup_contains_all_acknowledged_writes(place: Place, tmp_path: Path) -> None:
    """Under concurrent writes, each backup has all writes acknowledged before it began, and is a consistent snapshot."""
    written, ends = [0], threading.Event()

    def write() -> None:
        while not ends.is_set():
            number = written[0] + 1
            value = (3, 0, b"%d" % number)
            place.engine.execute("set_many", 0, [(b"a", value), (b"z", value), (b"n%d" % number, value)], None)
            written[0] = number

    writer = threading.Thread(target=write)
    writer.start()
    try:
        assert await_found(lambda: written[0] > 20 or None)
        acknowledged = written[0]
        backed_up(place, tmp_path / "backup")
    finally:
        ends.set()
        writer.join()
    run("keyspace_restore", tmp_path / "backup", "--data", tmp_path / "new")
    store = opened(tmp_path / "new")
    try:
        first, last = (record[26:] for record in store.read("get_many", 0, [b"a", b"z"]))
        assert first == last and int(first) >= acknowledged
        assert all(store.read("exists", 0, b"n%d" % number) for number in range(1, int(first) + 1))
        assert store.read("count", 0, b"n", b"", False, True, 0)[0] == int(first)
    finally:
        forget_store(store)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_node_serves_what_was_restored(place: Place, tmp_path: Path) -> None:
    fill(place)
    backed_up(place, tmp_path / "backup")
    assert run("keyspace_restore", tmp_path / "backup", "--data", tmp_path / "new").error is None
    with running_node(data=tmp_path / "new", node_id="other") as node:
        ran = run("keyspace_backup", "--location", node.location, "--to", tmp_path / "again", "--json")
        assert ran.json["records"] == 304 and ran.json["source"] == "node"


@pytest.mark.slow
@pytest.mark.parametrize("place", ["folder", CLUSTER], indirect=True)
@pytest.mark.exhaustive
@pytest.mark.skipif(IS_WINDOWS, reason="restores a member of a cluster")
def test_new_cluster_from_a_backup(place: Place, tmp_path: Path) -> None:
    fill(place)
    made = backed_up(place, tmp_path / "backup")
    ports = _free_ports(2)
    address = f"127.0.0.1:{ports[0]}"
    words = ("--id", "m1", "--advertise", address)
    ran = run("keyspace_restore", tmp_path / "backup", "--data", tmp_path / "m1", *words, "--json")
    assert ran.json["address"] == address
    first = RunningNode(tmp_path / "m1", [], "m1", address, None)
    second = RunningNode(tmp_path / "m2", [f"--join={address}"], "m2", f"127.0.0.1:{ports[1]}", None)
    try:
        first.start()
        second.start()
        assert run("keyspace_members", "add", "m2", "--location", address, "--timeout", "20000").error is None
        ran = run("keyspace_backup", "--location", address, "--node", "m2", "--to", tmp_path / "again", "--json")
        assert ran.json["records"] == made["records"] and ran.json["read_from"] == "m2"
    finally:
        second.close()
        first.close()


@pytest.mark.skipif(IS_WINDOWS, reason="restores a member of a cluster")
def test_new_cluster_needs_a_secret_off_loopback(place: Place, tmp_path: Path) -> None:
    backed_up(place, tmp_path / "backup")
    for address, needs_one in (("127.0.0.1:7080", False), ("10.0.0.1:7080", True)):
        words = ("--data", tmp_path / address[:3], "--id", "m1", "--advertise", address)
        assert ("KEYSPACE_SECRET_FILE" in run("keyspace_restore", tmp_path / "backup", *words).out) is needs_one


@pytest.mark.slow
def test_backup_from_each_member(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    cluster = request.getfixturevalue("three_nodes")
    leader = cluster.leader().node_id
    for name in cluster.nodes:
        ran = run("keyspace_backup", "--location", cluster.location, "--node", name, "--to", tmp_path / "b", "--json")
        assert ran.json["read_from"] == name
    ran = run("keyspace_backup", "--location", cluster.location, "--to", tmp_path / "b", "--json")
    assert ran.json["read_from"] != leader, "a follower has the time"
    ran = run("keyspace_backup", "--location", cluster.location, "--node", "n9", "--to", tmp_path / "b")
    assert ran.error is not None and "n1, n2, n3" in ran.error


@pytest.mark.slow
@pytest.mark.parametrize("limit_ms", [60_000, 0])
def test_a_backup_waits_for_a_follower_that_is_behind(
    limit_ms: int, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    cluster = request.getfixturevalue("three_nodes")
    ask_node = backup_module.ask_node
    missing_entries = [10**6, 10**6, 0]

    def ask_for_a_later_entry(
        endpoint: Any, security: Any, at: str, level: str, index: int, *rest: Any, **_: Any
    ) -> Any:
        return ask_node(endpoint, security, at, level, index + missing_entries.pop(0), *rest, timeout_ms=20_000)

    monkeypatch.setattr(backup_module, "ask_node", ask_for_a_later_entry)
    monkeypatch.setattr(backup_module, "CATCH_UP_TIMEOUT_MS", limit_ms)
    ran = run("keyspace_backup", "--location", cluster.location, "--to", tmp_path / "b")
    assert (tmp_path / "b").exists() == bool(limit_ms), ran.error
    assert limit_ms or "has not caught up" in str(ran.error)


# --- Damaged files and non-empty folders ----------------------------------------------------------------------------------


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    store = opened(tmp_path / "store")
    store.write("set_many", 0, [(b"%06d" % number, (1, 4, b"v" * 100)) for number in range(3000)], None)
    forget_store(store)
    assert run("keyspace_backup", "--location", tmp_path / "store", "--to", tmp_path / "backup").error is None
    return tmp_path / "backup"


def test_truncated_or_changed_backup_is_refused(backup: Path, tmp_path: Path) -> None:
    whole = backup.read_bytes()
    middle = len(whole) // 2
    changed = whole[:middle] + bytes([whole[middle] ^ 1]) + whole[middle + 1 :]
    for data in (whole[:-1], whole[:middle], changed, whole + b"x", b"", b"keyspace snapshot 1\n", b"something else"):
        (tmp_path / "bad").write_bytes(data)
        for target in (
            ["--check"],
            ["--data", str(tmp_path / "new")],
            ["--location", str(tmp_path / "store"), "--yes"],
        ):
            ran = run("keyspace_restore", tmp_path / "bad", *target)
            assert ran.error is not None and ran.code == 1, (len(data), target)
        assert not (tmp_path / "new" / "data.mdb").exists()
    assert run("keyspace_restore", backup, "--check").error is None
    assert run("keyspace_restore", backup, "--data", tmp_path / "new").error is None, "what failed left nothing behind"


def test_interrupted_backup_keeps_the_previous_one(backup: Path, tmp_path: Path) -> None:
    before = backup.read_bytes()
    source = source_of(target_from({"location": str(tmp_path / "store")}))

    def begun(total_bytes: int) -> Any:
        def advance(length: int) -> None:
            raise KeyboardInterrupt

        return advance

    with pytest.raises(KeyboardInterrupt):
        make_backup(source, str(backup), begun)
    assert backup.read_bytes() == before and not list(tmp_path.glob("*.new"))


@pytest.mark.parametrize("filler", [b"\0", b"\xff"])
def test_a_damaged_store_does_not_replace_a_backup(filler: bytes, tmp_path: Path) -> None:
    store, file = open_store(tmp_path / "store"), tmp_path / "backup"
    store.write("set_many", 0, [(b"key %04d" % number, (2, 0, bytes(100))) for number in range(1000)], None)
    forget_store(store)
    assert run("keyspace_backup", "--location", store.path, "--to", file).error is None
    forget_store(open_store(store.path))
    earlier, data = file.read_bytes(), tmp_path / "store" / "data.mdb"
    with data.open("r+b") as damaged:
        damaged.seek(data.read_bytes().index(b"key 0501") // 4096 * 4096)
        damaged.write(filler * 4096)
    error = run("keyspace_backup", "--location", store.path, "--to", file).error
    assert "keyspace_salvage" in str(error) and file.read_bytes() == earlier


@pytest.mark.parametrize("key", ["small", "large", "hash"])
def test_a_damaged_value_is_never_called_verified(key: str, settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "store", compressor=None)}
    cache.set_many({"sound": 1, "small": "<small>", "large": "x" * 600_000 + "<large>"})
    cache.hset("hash", mapping={number: "<hash>" if number == 500 else "x" * 20 for number in range(1000)})
    file, data = tmp_path / "backup", tmp_path / "store" / "data.mdb"
    assert "verified" in run("keyspace_backup", "--to", file).out
    cache.shutdown()
    earlier = file.read_bytes()
    data.write_bytes(data.read_bytes().replace(f"<{key}>".encode(), f"<{key}?".encode()))
    ran, damaged = run("keyspace_backup", "--to", file), tmp_path / "backup.damaged"
    assert f"damage in 1 record: b':1:{key}' in database 0" in str(ran.error) and damaged.name in str(ran.error)
    assert file.read_bytes() == earlier and "verified" not in ran.out

    assert f":1:{key}" in str(run("keyspace_restore", damaged, "--check").error)
    assert f":1:{key}" in run("keyspace_restore", damaged, "--data", tmp_path / "last resort").out
    settings.CACHES = {"default": alias_at(tmp_path / "new")}
    words = ("keyspace_restore", damaged, "--alias", "default", "--yes")
    assert "--force" in str(run(*words, "--replace").error)
    for flags in ([], ["--replace", "--force"]):
        assert f"b':1:{key}' is damaged" in run(*words, *flags).out
        assert {*cache.keys()} == {"sound", "small", "large", "hash"} - {key}


def test_a_damaged_cache_value_stops_no_backup_or_restore(settings: Any, tmp_path: Path) -> None:
    store, folder = tmp_path / "store", tmp_path / "backups"
    settings.CACHES = {"default": alias_at(store, evictable=True), "orders": alias_at(store, database=1)}
    cache.set("page", "<page>")
    caches["orders"].set_many({str(number): number for number in range(300)})
    cache.lock("job").acquire()
    cache.shutdown()
    (store / "data.mdb").write_bytes((store / "data.mdb").read_bytes().replace(b"<page>", b"<page?"))
    ran = run("keyspace_backup", "--all", "--to", folder)
    assert ran.error is None and "with damaged records" in ran.out
    assert "1 evictable record: b':1:page'" in run("keyspace_restore", folder / "default.keyspace", "--check").out
    caches["orders"].delete("7")
    assert run("keyspace_restore", folder, "--all", "--replace", "--yes").error is None
    assert caches["orders"].get("7") == 7


def test_a_lost_store_fails_the_backup_and_keeps_the_earlier_file(settings: Any, tmp_path: Path) -> None:
    folder, file = tmp_path / "records", tmp_path / "backups" / "records.keyspace"
    settings.CACHES = {name: alias_at(tmp_path / name) for name in ("default", "records", "unused")}

    def back_up() -> str | None:
        return run("keyspace_backup", "--all", "--to", file.parent).error

    cache.set("page", 1)
    caches["records"].set_many({"order:1": 1, "order:2": 2, "order:3": 3})
    assert back_up() is None
    caches["records"].delete("order:3")
    assert back_up() is None, "a store may shrink"
    good = file.read_bytes()
    caches["records"].shutdown()  # type: ignore[attr-defined]
    shutil.rmtree(folder)
    assert f"store in {folder} is missing" in (back_up() or "")
    assert caches["records"].get("order:1") is None
    assert "holds far less" in (back_up() or "")
    for number in range(5):
        caches["records"].set("order:4", number)
    assert f"move {file}.new over it" in (back_up() or "") and file.read_bytes() == good
    assert run("keyspace_restore", file.parent, "--all", "--yes").error is None
    assert back_up() is None and Path(f"{file}.old").read_bytes() == good != file.read_bytes()
    assert back_up() is None and Path(f"{file}.old").read_bytes() == good


def test_a_cache_may_be_recreated(settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {name: alias_at(tmp_path / name, evictable=True) for name in ("default", "pages")}
    pages: Any = caches["pages"]
    cache.set("page", 1)
    # A copy leaves a counter among the records of models.
    assert run("keyspace_copy", "default", "pages").error is None
    assert run("keyspace_backup", "--all", "--to", tmp_path / "backups").error is None
    pages.shutdown()
    shutil.rmtree(tmp_path / "pages")
    assert run("keyspace_backup", "--all", "--to", tmp_path / "backups").error is None
    assert pages.get("page") is None
    assert run("keyspace_backup", "--all", "--to", tmp_path / "backups").error is None
    assert sorted(os.listdir(tmp_path / "backups")) == ["default.keyspace", "pages.keyspace"]


@pytest.mark.slow
def test_an_emptied_node_does_not_replace_its_backup(tmp_path: Path) -> None:
    file, listen = tmp_path / "node.keyspace", f"127.0.0.1:{_free_ports(1)[0]}"
    with running_node(listen=listen) as node:
        with closing(RemoteEngine(parse_location(node.location).endpoints, timeout_ms=20_000)) as engine:
            Place("node", node.location, engine).put("order", "1")
        assert run("keyspace_backup", "--location", node.location, "--to", file).error is None
    good = file.read_bytes()
    with running_node(listen=listen) as node:
        assert "holds far less" in (run("keyspace_backup", "--location", node.location, "--to", file).error or "")
    assert file.read_bytes() == good


@pytest.mark.slow
@pytest.mark.skipif(IS_WINDOWS, reason="needs a cluster")
def test_a_new_cluster_with_a_longer_log_does_not_replace_a_backup(settings: Any, tmp_path: Path) -> None:
    file = tmp_path / "records.keyspace"

    def use(location: Any, count: int) -> None:
        settings.CACHES = {"default": alias_at(location)}
        for _ in range(count):
            cache.set("order:1", 1)

    def back_up(*flags: str) -> str:
        return run("keyspace_backup", "--alias", "default", "--to", file, *flags).error or ""

    use(tmp_path / "folder", 1)
    cache.set("order:2", 2)
    assert back_up() == ""
    of_folder = file.read_bytes()
    with running_cluster() as cluster:
        use(cluster.location, 20)
        assert "holds far less" in back_up() and file.read_bytes() == of_folder
        cache.set("order:2", 2)
        for member in ("n1", "n2", "n3"):
            assert back_up("--node", member) == ""
        assert Path(f"{file}.old").read_bytes() == of_folder, "all members count as one store"
    of_cluster = file.read_bytes()
    with running_cluster(1) as cluster:
        use(cluster.location, 60)
        assert "holds far less" in back_up() and file.read_bytes() == of_cluster


def test_a_file_beside_the_backup_stays(backup: Path, tmp_path: Path) -> None:
    (tmp_path / "backup.new").write_text("mine")
    assert run("keyspace_backup", "--location", tmp_path / "store", "--to", backup).error is None
    assert (tmp_path / "backup.new").read_text() == "mine"


def test_cancelled_copy_is_restarted(backup: Path, tmp_path: Path) -> None:
    target = target_from({"location": str(tmp_path / "store")})
    beginnings = []

    def begun(total_bytes: int) -> Any:
        beginnings.append(total_bytes)

        def advance(length: int) -> None:
            if len(beginnings) == 1:
                raise StorageError("The copy was given up.")

        return advance

    made = make_backup(source_of(target), str(backup), begun)
    assert len(beginnings) == 2 and made.description.records == 3000


@pytest.mark.parametrize("name", ["notes.txt", "missing/backup", "store"])
def test_unrelated_file_is_not_overwritten(backup: Path, tmp_path: Path, name: str) -> None:
    (tmp_path / "notes.txt").write_text("mine")
    ran = run("keyspace_backup", "--location", tmp_path / "store", "--to", tmp_path / name)
    assert ran.error is not None and "Nothing was written" in ran.error
    assert (tmp_path / "notes.txt").read_text() == "mine"


@pytest.mark.skipif(IS_WINDOWS, reason="restores a member of a cluster")
def test_restore_does_not_overwrite_a_folder(backup: Path, tmp_path: Path) -> None:
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "a").write_text("mine")
    with running_node() as node:
        for folder in (tmp_path / "store", tmp_path / "full", node.data):
            for more in ([], ["--id", "n1", "--advertise", "127.0.0.1:7080"]):
                ran = run("keyspace_restore", backup, "--data", folder, *more)
                assert ran.error is not None and "Nothing was restored" in ran.error


@pytest.mark.skipif(IS_WINDOWS, reason="needs SIGKILL")
def test_half_restored_store_does_not_open(backup: Path, tmp_path: Path) -> None:
    """A restore that is killed leaves a folder that refuses to open, and that the next restore takes."""
    script = (
        "import os, signal, sys\n"
        "from django_keyspace.tools.transfer.restore import restore_folder\n"
        "restore_folder(sys.argv[1], sys.argv[2], lambda length: os.kill(os.getpid(), signal.SIGKILL))\n"
    )
    new = tmp_path / "new"
    killed = subprocess.run([sys.executable, "-c", script, str(backup), str(new)], check=False)
    assert killed.returncode == -signal.SIGKILL
    store = opened(new)
    with pytest.raises(StorageError, match="Restore a backup"):
        store.read("status")
    forget_store(store)
    assert run("keyspace_restore", backup, "--data", new).error is None
    store = opened(new)
    assert store.read("status")["records"] == 3000
    forget_store(store)


def test_invalid_flags(backup: Path, tmp_path: Path) -> None:
    for words in (
        [],
        ["--data", "x", "--check"],
        ["--data", "x", "--id", "n1"],
        ["--check", "--id", "n1", "--advertise", "h:1"],
        ["--data", "x", "--database", "1"],
        ["--location", str(tmp_path / "typo")],
    ):
        assert run("keyspace_restore", backup, *words).error is not None, words
    assert not (tmp_path / "typo").exists()


@pytest.mark.skipif(user_id() != 0, reason="only root can give files away")
def test_files_restored_by_root_belong_to_the_folder_owner(backup: Path, tmp_path: Path) -> None:
    (tmp_path / "mine").mkdir()
    os.chown(tmp_path / "mine", 12345, 12345)
    assert run("keyspace_restore", backup, "--data", tmp_path / "mine" / "store").error is None
    words = ("--id", "n1", "--advertise", "127.0.0.1:7080")
    assert run("keyspace_restore", backup, "--data", tmp_path / "mine" / "node", *words).error is None
    assert run("keyspace_backup", "--location", tmp_path / "store", "--to", tmp_path / "mine" / "backup").error is None
    found = [path for path in (tmp_path / "mine").rglob("*") if path.stat().st_uid != 12345]
    assert not found


@pytest.mark.slow
@pytest.mark.exhaustive
def test_without_a_leader(tmp_path: Path) -> None:
    with running_cluster(3) as cluster:
        cluster.leader()
        first, second = list(cluster.nodes.values())[:2]
        first.kill()
        second.kill()
        words = ("keyspace_backup", "--location", cluster.location, "--to", tmp_path / "b")
        ran = run(*words)
        assert ran.error is not None and "--stale" in ran.error and not (tmp_path / "b").exists()
        assert run(*words, "--stale", "--json").json["read_from"] == "n3"


@pytest.mark.skipif(IS_WINDOWS, reason="symbolic links need a privilege")
def test_a_link_stays_and_a_device_is_refused(backup: Path, tmp_path: Path) -> None:
    (tmp_path / "latest").symlink_to("backup")
    before = backup.stat().st_ino
    assert run("keyspace_backup", "--location", tmp_path / "store", "--to", tmp_path / "latest").error is None
    assert (tmp_path / "latest").is_symlink() and backup.stat().st_ino != before
    ran = run("keyspace_backup", "--location", tmp_path / "store", "--to", "/dev/null")
    assert ran.error is not None and "device" in ran.error
