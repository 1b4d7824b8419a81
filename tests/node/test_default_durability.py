"""With default settings, what may not be evicted is on the disk when its write returns, and nothing else waits for the disk.

Most tests run in a folder and on a single node. A record is checked by its key in the store that a power cut would leave.
"""

import asyncio
import http.client
import itertools
import shutil
import socket
import struct
import subprocess
import sys
import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import redis

from django_keyspace import keyspace
from django_keyspace.backend import DjangoRedisCache, DurableCache, KeyspaceCache
from django_keyspace.exceptions import DamagedStore, NoConnection, UnknownOutcome
from django_keyspace.kyoto import KyotoTycoon
from django_keyspace.node.process import free_ports
from django_keyspace.node.state.data_folder import STORE_FOLDER
from django_keyspace.operations import MODELS_BASE
from django_keyspace.store import Store, StoreOptions, open_store
from django_keyspace.store.files.folder import DATA_FILE, FAILED_SYNC_FILE, UNSYNCED_FILE
from django_keyspace.store.stores.registry import forget_store
from tests.node.simulated_disk import Disk, replace_syncs, running_on_a_disk
from tests.store.helpers import val
from tests.support.waiting import WAIT_S, await_condition

pytestmark = [
    pytest.mark.node,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the simulation reads /proc"),
]

Write = Callable[[str], object]
POWER_CUTS = 100


class Site:
    """The ways into one store on a simulated disk."""

    def __init__(self, disk: Disk, location: str, ports: dict[str, int]) -> None:
        self.disk = disk
        self.location = location
        self.ports = ports

    def alias(self, **options: Any) -> KeyspaceCache:
        return KeyspaceCache(self.location, {"OPTIONS": {"timeout_ms": 60_000, **options}, "KEY_FUNCTION": bare_key})

    def tycoon(self, **options: Any) -> KyotoTycoon:
        return KyotoTycoon(self.location, timeout=60, **options)

    def keyspace_client(self, **options: Any) -> keyspace.Client:
        return keyspace.Client([self.disk.node.address] if self.ports else self.location, raise_errors=True, **options)

    def redis(self) -> closing[redis.Redis]:
        return closing(redis.Redis("127.0.0.1", self.ports["redis"], socket_timeout=WAIT_S))

    def save_object(self, key: str, **options: Any) -> None:
        """Write as a model on an ordinary alias does."""
        write = ("set", MODELS_BASE, key.encode(), val(b"1", kept=True), None, "always")
        self.alias(**options)._alias_state.safe_engine.execute("atomic", [], [write])

    def writers(self) -> dict[str, Write]:
        """Return functions that store a non-evictable record under a key, with default settings."""
        records = self.alias(evictable=False)
        writers: dict[str, Write] = {
            "model": self.save_object,
            "alias": lambda key: records.set(key, 1),
            "DurableCache": lambda key: DurableCache(self.location, {"KEY_FUNCTION": bare_key}).set(key, 1),
            "async": lambda key: asyncio.run(records.aset(key, 1)),
            "collection": lambda key: records.rpush(key, 1),
            "tycoon": lambda key: self.tycoon().set(key, "1"),
            "keyspace": lambda key: self.keyspace_client().set(key, "1"),
        }
        return writers | (self.port_writers() if self.ports else {})

    def port_writers(self) -> dict[str, Write]:
        def by_redis(key: str) -> None:
            with self.redis() as client:
                assert client.set(key, 1)

        return {
            "--redis": by_redis,
            "--kyoto": lambda key: self.call_kyoto_port(f"set?key={key}&value=1"),
            "--tyrant": lambda key: self.call_tyrant_port(
                b"\x10" + struct.pack(">II", len(key), 1) + key.encode() + b"1"
            ),
        }

    def call_kyoto_port(self, call: str) -> None:
        with closing(http.client.HTTPConnection("127.0.0.1", self.ports["kyoto"], timeout=WAIT_S)) as connection:
            connection.request("GET", f"/rpc/{call}")
            assert connection.getresponse().status == 200

    def call_tyrant_port(self, request: bytes) -> None:
        with socket.create_connection(("127.0.0.1", self.ports["tyrant"]), WAIT_S) as connection:
            connection.sendall(b"\xc8" + request)
            assert connection.recv(1) == b"\0"

    def keys_after_a_power_cut(self, *, with_failure_noted: bool = False) -> set[str]:
        folder = self.disk.folder.parent / uuid.uuid4().hex
        self.disk.copy_after_a_power_cut(folder)
        original = self.disk.node.data / STORE_FOLDER if self.ports else Path(self.location)
        if (original / UNSYNCED_FILE).exists():
            shutil.copy(original / UNSYNCED_FILE, folder)
        if with_failure_noted:
            shutil.copy(original / FAILED_SYNC_FILE, folder)
        store = Store(str(folder), StoreOptions(is_single_node=bool(self.ports)))
        try:
            return store.read_transaction("list", all_keys)
        finally:
            store._close()
            shutil.rmtree(folder)

    def data_syncs(self) -> int:
        return self.disk.syncs().count(DATA_FILE)


def bare_key(key: str, prefix: str, version: int) -> str:
    return key


def all_keys(txn: Any, environment: Any) -> set[str]:
    cursors = (txn.cursor(environment.databases[number]) for number in (0, MODELS_BASE))
    return {key.decode("latin-1") for cursor in cursors for key, _ in cursor}


def on_a_node(folder: Path, *flags: str) -> Iterator[Site]:
    ports = dict(zip(("redis", "kyoto", "tyrant"), free_ports(3), strict=True))
    with running_on_a_disk(folder, *flags, *(f"--{name}=127.0.0.1:{port}" for name, port in ports.items())) as disk:
        yield Site(disk, disk.node.location, ports)


@pytest.fixture
def node_site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Site]:
    yield from on_a_node(tmp_path, *getattr(request, "param", ()))


@pytest.fixture(params=["folder", "node"])
def site(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    if request.param == "node":
        yield from on_a_node(tmp_path)
        return
    disk = Disk(tmp_path)
    replace_syncs(disk.folder, monkeypatch.setattr)
    yield Site(disk, str(tmp_path / STORE_FOLDER), {})
    forget_store(open_store(tmp_path / STORE_FOLDER))
    disk.node.close()


def test_no_acknowledged_write_is_lost_in_a_hundred_power_cuts(site: Site) -> None:
    acknowledged: list[str] = []
    is_over = threading.Event()

    def keep_writing(name: str, write: Write, is_kept: bool = True) -> None:
        for number in itertools.count():
            write(f"{name}:{number}")
            if is_kept:
                acknowledged.append(f"{name}:{number}")
            if is_over.wait(0.02):
                return

    cache = site.alias()
    writers = site.writers()
    with ThreadPoolExecutor(len(writers) + 1) as threads:
        running = [threads.submit(keep_writing, name, write) for name, write in writers.items()]
        running.append(threads.submit(keep_writing, "page", lambda key: cache.set(key, bytes(500)), False))
        try:
            promised: set[str] = set()
            for _ in range(POWER_CUTS):
                await_condition(lambda earlier=promised: len(acknowledged) > len(earlier))
                promised = set(acknowledged)
                assert promised - site.keys_after_a_power_cut() == set()
        finally:
            is_over.set()
    assert [writer.exception() for writer in running] == [None] * len(running)
    assert {key.partition(":")[0] for key in promised} == set(writers)


def test_the_log_reports_a_loss_only_after_a_write_that_did_not_wait(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    def log_after_a_power_cut() -> str:
        caplog.clear()
        site.keys_after_a_power_cut()
        return caplog.text

    site.alias(evictable=False).set("order", 1)
    site.alias().set("page", 1)
    log = log_after_a_power_cut()
    assert "has every durable write that had returned" in log and "lost" not in log
    site.alias(evictable=False, durability="interval").set("visit", 1)
    assert "writes with the durability 'interval' are lost" in log_after_a_power_cut()


def test_each_way_in_syncs_its_own_write(site: Site) -> None:
    for name, write in site.writers().items():
        write(name)
        assert name in site.keys_after_a_power_cut()


@pytest.mark.parametrize("how", ["delete", "async", "batch", "overwrite", "clear", "script"])
def test_a_cache_that_deletes_a_durable_record_waits_too(site: Site, how: str) -> None:
    cache = site.alias()

    def in_a_batch() -> None:
        with cache.batch() as batch:
            batch.set("page", 1)
            batch.delete(":1:session")

    def by_a_script() -> None:
        pytest.importorskip("lupa")
        scripted = KeyspaceCache(site.location, {})
        scripted.load_script("function logout() db:remove('session') end")
        scripted.script("logout")

    site.alias(evictable=False).set(":1:session", 1)
    assert ":1:session" in site.keys_after_a_power_cut()
    deletions: dict[str, Callable[[], object]] = {
        "delete": lambda: cache.delete(":1:session"),
        "async": lambda: asyncio.run(cache.adelete(":1:session")),
        "batch": in_a_batch,
        "overwrite": lambda: cache.set(":1:session", 2),
        "clear": lambda: cache.clear(everything=True),
        "script": by_a_script,
    }
    deletions[how]()
    assert ":1:session" not in site.keys_after_a_power_cut()


def test_the_redis_client_of_a_cache_syncs_its_commands_and_scripts(site: Site) -> None:
    pytest.importorskip("lupa")
    client = DjangoRedisCache(site.location, {}).client.get_client()
    client.set("command", 1)
    assert "command" in site.keys_after_a_power_cut()
    client.eval("redis.call('set', KEYS[1], 1)", 1, "script")
    assert "script" in site.keys_after_a_power_cut()


@pytest.mark.parametrize(
    ("site", "is_transaction"), [("folder", False), ("folder", True), ("node", True)], indirect=["site"]
)
def test_a_pipeline_of_the_redis_client_shares_a_sync(site: Site, is_transaction: bool) -> None:
    client = DjangoRedisCache(site.location, {}).client.get_client()
    client.set("first", 1)
    keys = [f"visits:{number}" for number in range(50)]

    def count_visits() -> list[int]:
        pipeline = client.pipeline(transaction=is_transaction)
        for key in keys:
            pipeline.incr(key).expire(key, 3600).get(key)
        return pipeline.execute()

    syncs = site.data_syncs()
    assert count_visits() == [1, True, b"1"] * len(keys)
    assert site.data_syncs() - syncs < 10  # the upkeep may sync too
    assert set(keys) <= site.keys_after_a_power_cut()
    with site.disk.suffering("fail"), pytest.raises(redis.RedisError, match="applied"):
        count_visits()


def test_a_delete_that_finds_nothing_vouches_for_the_earlier_one(site: Site) -> None:
    site.tycoon().set("session", "1")
    site.alias(durability="interval").delete("session")
    assert not site.tycoon().remove("session")
    assert "session" not in site.keys_after_a_power_cut()


def test_a_stalled_sync_holds_up_only_the_writes_that_need_it(site: Site) -> None:
    cache = site.alias()
    weak_alias = site.alias(evictable=False, durability="interval")
    weak_client = site.tycoon(durability="interval")
    site.save_object("first")

    async def beside_a_save() -> None:
        write = ("set", MODELS_BASE, b"async", val(b"1", kept=True), None, "always")
        save = asyncio.ensure_future(cache._alias_state.safe_engine.aexecute(*write))
        await cache.aset("async:page", 1)  # it shares the save's transaction
        assert not save.done()
        (site.disk.folder / "stall").unlink()
        await save
        (site.disk.folder / "stall").touch()

    with ThreadPoolExecutor() as threads, site.disk.suffering("stall"):
        syncs = site.data_syncs()
        save = threads.submit(site.save_object, "second")
        await_condition(lambda: site.data_syncs() > syncs)
        cache.set("page", 1)
        cache.incr("page")
        cache.delete("missing")
        with cache.lock("import"):
            weak_alias.set("weak:alias", 1)
            weak_client.set("weak client", "1")
            site.save_object("weak object", durability="interval")
        assert not save.done()
        asyncio.run(beside_a_save())
    assert "second" in site.keys_after_a_power_cut()


@pytest.mark.parametrize("was_idle", [False, True])
def test_a_write_raises_while_syncs_fail_and_is_safe_again_afterwards(site: Site, was_idle: bool) -> None:
    records = site.alias(evictable=False)
    records.set("before", 1)
    if was_idle:
        records.shutdown()  # a folder is then marked as clean
    with site.disk.suffering("fail"):
        with pytest.raises(UnknownOutcome):
            site.save_object("model")
        with pytest.raises(UnknownOutcome):
            asyncio.run(records.aset("async", 1))
        assert "before" in site.keys_after_a_power_cut(with_failure_noted=True)
    records.set("after", 1)
    assert {"before", "after"} <= site.keys_after_a_power_cut()


def test_an_async_write_needs_no_thread_of_the_loops_executor(site: Site) -> None:
    records = site.alias(evictable=False)

    async def write_while_it_is_busy() -> None:
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(1))
        # This is what async_to_sync() does inside sync_to_async(thread_sensitive=False).
        await asyncio.to_thread(lambda: asyncio.run_coroutine_threadsafe(records.aset("key", 1), loop).result(WAIT_S))

    asyncio.run(write_while_it_is_busy())
    assert "key" in site.keys_after_a_power_cut()


def test_an_async_write_returns_after_the_main_thread_has_ended(store_folder: Path) -> None:
    program = f"""
import asyncio, atexit, threading
from django.conf import settings
settings.configure(SECRET_KEY="k" * 50)
from django_keyspace.backend import KeyspaceCache

records = KeyspaceCache({str(store_folder)!r}, {{"OPTIONS": {{"evictable": False}}}})
asyncio.run(records.aset("first", 1))

def write_late():
    threading.main_thread().join()
    print(asyncio.run(records.aincr("first")))

threading.Thread(target=write_late).start()
atexit.register(lambda: print(asyncio.run(records.aincr("first"))))
"""
    finished = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=WAIT_S)
    assert finished.stdout.split() == ["2", "3"], finished.stderr


def test_async_writes_that_arrive_during_a_sync_share_the_next_one(site: Site) -> None:
    records = site.alias(evictable=False)
    records.set("first", 1)
    keys = [f"key:{number}" for number in range(30)]

    async def write_one_by_one() -> None:
        writes = []
        with site.disk.suffering("stall"):
            for key in keys:
                writes.append(asyncio.ensure_future(records.aset(key, 1)))
                while not await records.ahas_key(key):
                    await asyncio.sleep(0.001)
            assert not any(write.done() for write in writes)
        await asyncio.gather(*writes)

    syncs = site.data_syncs()
    asyncio.run(write_one_by_one())
    assert site.data_syncs() - syncs < 6  # the upkeep may sync too
    assert set(keys) <= site.keys_after_a_power_cut()


def test_the_first_write_to_a_deleted_durable_folder_raises(store_folder: Path) -> None:
    records = DurableCache(str(store_folder), {})
    records.set("invoice", 1041)
    shutil.rmtree(store_folder)
    for call in (records.incr, records.get):
        with pytest.raises((UnknownOutcome, DamagedStore), match="deleted or exchanged"):
            call("invoice")


def test_synchronize_syncs_a_client_with_interval(site: Site) -> None:
    client = site.tycoon(durability="interval")
    for key in ("first", "second"):
        client.set(key, "1")
        assert client.synchronize()
        assert key in site.keys_after_a_power_cut()


def test_saves_that_time_out_leave_the_circuit_breaker_closed_for_the_cache(node_site: Site) -> None:
    node_site.save_object("first", timeout_ms=1000)
    with ThreadPoolExecutor(5) as threads, node_site.disk.suffering("stall"):
        for save in [threads.submit(node_site.save_object, "second", timeout_ms=1000) for _ in range(5)]:
            assert isinstance(save.exception(), UnknownOutcome)
        with pytest.raises(NoConnection, match="was not sent"):
            node_site.save_object("third", timeout_ms=1000)
        assert node_site.alias(timeout_ms=1000).set("page", 1)


@pytest.mark.parametrize("node_site", [["--max-bytes=512M"]], indirect=True)
def test_a_cache_that_is_ahead_of_a_stalled_disk_is_delayed_but_does_not_fail(node_site: Site) -> None:
    cache = node_site.alias(timeout_ms=2000, compressor=None)
    node_site.save_object("first")
    with node_site.disk.suffering("stall"):
        assert cache.set("large", bytes(5 * 2**20))
        assert cache.set("page", 1)
        assert asyncio.run(cache.aset("page", 2))


@pytest.mark.parametrize("node_site", [["--durability=interval"], ["--ports-durability=interval"]], indirect=True)
def test_ports_with_interval_wait_only_when_they_are_told_to_sync(node_site: Site) -> None:
    records = DurableCache(node_site.location, {})
    records.set("first", 1)
    assert ":1:first" in node_site.keys_after_a_power_cut()
    with node_site.disk.suffering("stall"):
        for name, write in node_site.port_writers().items():
            write(name)
    node_site.call_kyoto_port("synchronize")
    assert set(node_site.port_writers()) <= node_site.keys_after_a_power_cut()
    node_site.port_writers()["--tyrant"]("last")
    node_site.call_tyrant_port(b"\x70")
    assert "last" in node_site.keys_after_a_power_cut()


@pytest.mark.parametrize("node_site", [["--max-bytes=512M"]], indirect=True)
def test_a_pipeline_of_the_redis_port_shares_its_syncs_and_keeps_its_order(node_site: Site) -> None:
    node_site.save_object("first")
    cache = node_site.alias()
    with node_site.redis() as client, ThreadPoolExecutor() as threads:
        assert client.config_get("appendfsync") == {"appendfsync": "always"}
        pipeline = client.pipeline(transaction=False)
        for number in range(100):
            pipeline.set(f"key:{number}", number).get(f"key:{number}").incr("count")
        pipeline.set("last", 1).quit()
        with node_site.disk.suffering("stall"):
            replies = threads.submit(pipeline.execute)
            await_condition(lambda: cache.has_key("last"))
            assert not replies.done()
        expected = [reply for number in range(100) for reply in (True, b"%d" % number, number + 1)]
        assert replies.result() == [*expected, True, True]
    assert "last" in node_site.keys_after_a_power_cut()


def test_the_ports_report_a_failed_sync(node_site: Site) -> None:
    node_site.save_object("first")
    with node_site.disk.suffering("fail"):
        with pytest.raises(redis.ResponseError, match="could not sync"):
            node_site.port_writers()["--redis"]("key")
        for name in ("--kyoto", "--tyrant"):
            with pytest.raises(AssertionError):
                node_site.port_writers()[name]("key")
