"""The commands that show a store's contents, clients and slow calls, on each kind of location."""

import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches

from django_keyspace.client.remote import RemoteEngine
from django_keyspace.management.commands.keyspace_top import lines_of
from django_keyspace.node.server.monitoring.reports import count_keys
from django_keyspace.operations import Limits
from django_keyspace.protocol.addresses import parse_location
from django_keyspace.store.stats import call_counts, slow_calls
from django_keyspace.testing import RunningNode
from django_keyspace.tools import top
from django_keyspace.tools.targets import target_from
from django_keyspace.tools.top import measure_top
from tests.management.conftest import Place, alias_at, run
from tests.management.samples import HOSTILE

pytestmark = pytest.mark.node

HOLDS_OPEN = """
import sys
from django_keyspace.store import open_store
open_store(sys.argv[1]).read("status")
print("open", flush=True)
input()
"""


@pytest.fixture
def busy(place: Place) -> Iterator[Place]:
    """A place whose record "news:1" is read, and "visits" counted, as long as the test runs."""
    for number in range(450):
        place.put(f"news:{number}", "x" * 100, flags=4)
    place.put("news:big", "x" * 20_000)
    place.put(HOSTILE, "x", database=1)
    place.engine.execute("set", 1024, b"rshop.product\0key", (1, 0, b"x"), None, "always")
    ends = threading.Event()

    def use() -> None:
        while not ends.is_set():
            place.engine.execute("get", 0, b"news:1")
            place.engine.execute("get", 0, b"news:1")
            place.engine.execute("get", 1024, b"rshop.product\0key")
            place.engine.execute("incr", 0, b"visits", 1, 0, "keep", 0)

    thread = threading.Thread(target=use)
    thread.start()
    yield place
    ends.set()
    thread.join()


@pytest.mark.exhaustive
def test_prefixes_and_their_sizes(busy: Place) -> None:
    ran = run("keyspace_top", "--location", busy.location, "--seconds", 0.5, "--json")
    groups = {(one["database"], one["prefix"]): one for one in ran.json["prefixes"]}
    news = groups[0, "news:"]
    assert (news["keys"], news["largest_key"]) == (451, "news:big") and news["bytes"] > 45_000 + 20_000
    assert groups[0, ""]["largest_key"] == "visits" and groups[0, "model shop.product"]["keys"] == 1
    first = ran.json["keys"][0]
    [visits] = [one for one in ran.json["keys"] if one["key"] == "visits"]
    assert first["key"] == "news:1" and {one["database"] for one in ran.json["keys"]} == {0}
    assert first["reads_per_s"] > visits["writes_per_s"] > 0 == first["writes_per_s"]
    assert news["reads_per_s"] == first["reads_per_s"]
    assert groups[0, "model shop.product"]["reads_per_s"] > 0
    ran = run("keyspace_top", "--location", busy.location, "--seconds", 0.1)
    assert "452 records" in ran.out or ("453 records" in ran.out and "news:" in ran.out)
    assert all(character.isprintable() or character == "\n" for character in ran.out)


@pytest.mark.slow
@pytest.mark.parametrize("place", ["folder", "node"], indirect=True)
def test_misses_by_prefix(place: Place, settings: Any) -> None:
    options = {"durability": "interval"} if place.kind == "folder" else {}
    settings.CACHES = {"default": alias_at(place.location, evictable=True, **options)}
    cache: Any = caches["default"]
    cache.set("news:1", 1)
    cache.set("offer:1", 1, tags=["prices"])
    cache.set("page:1", 1, tags=["pages"])
    cache.invalidate_tags("prices")
    ends = threading.Event()

    def use() -> None:
        while not ends.wait(0.002):
            cache.get_many(["news:1", "page:1", "offer:1", f"search:{uuid.uuid4()}"])
            with cache.batch() as batch:
                batch.get("cart:1")
                batch.set("seen:1", 1)

    thread = threading.Thread(target=use)
    thread.start()
    try:
        found = measure_top(target_from({}), 300)
    finally:
        ends.set()
        thread.join()
    missing = {group["prefix"]: group["keys"] for group in found.missing if group["hit_ratio"] < 0.2}
    assert missing == {":1:search:": 0, ":1:cart:": 0, ":1:offer:": 1} and len(found.missing) == 3
    assert any(group["reads_per_s"] for group in found.largest if group["prefix"] == ":1:news:")
    assert any(line.split()[1:3] == [":1:search:", "0"] for line in lines_of(found, 3))


def test_silent_nodes_are_named(one_node: RunningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    [row] = call_counts.report([], {(0, b"news:1"): [4, 0, 1]})[0]["contents"]
    reports = {"n1": [{"contents": [row]}], "n2": [{"contents": [row]}]}
    monkeypatch.setattr(top, "ask_reports", lambda *arguments: (reports, ["n3: No node answers."]))
    ran = run("keyspace_top", "--location", one_node.location, "--seconds", 1, "--json")
    assert [(row["reads_per_s"], row["misses_per_s"]) for row in ran.json["prefixes"]] == [(8, 2)]
    assert ran.err.splitlines() == ["! n3: No node answers."]


def test_keys_beyond_the_limit_count_for_their_prefix(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_counts, "KEYS_MAX", 3)
    monkeypatch.setattr(call_counts, "GROUPS_MAX", 2)
    counts: call_counts.Counts = {}
    for prefix, number in ((b"search", 9), (b"cart", 5), (b"rare", 2), (b"rarer", 1)):
        keys = [b":1:%s:%d" % (prefix, index) for index in range(number)]
        call_counts.count_call(counts, ("get_many", 0, keys), lambda database, key: True)
    rows = call_counts.report([], counts)[0]["contents"]
    assert [(row["prefix"], row["misses"]) for row in rows] == [(b":1:search:", 9), (b":1:cart:", 5), (b"...", 3)]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists the processes that use a folder")
def test_a_folders_clients_are_listed_where_the_uptime_is_hidden(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = str(tmp_path / "store")
    only_processes = tmp_path / "proc"  # as under systemd's ProcSubset=pid
    only_processes.mkdir()
    monkeypatch.setattr("django_keyspace._platform.open_files._PROC", only_processes)
    began_s = time.monotonic()
    command = [sys.executable, "-c", HOLDS_OPEN, folder]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None and other.stdout.readline()
        for name in ("self", str(other.pid)):
            (only_processes / name).symlink_to(f"/proc/{name}")
        [found] = run("keyspace_clients", "--location", folder, "--json").json
        other.communicate(b"\n")
    assert found["process"] == other.pid
    assert found["running_s"] <= time.monotonic() - began_s + 1  # it is the process's age, and not the host's


def test_connected_clients(busy: Place) -> None:
    if busy.kind == "folder":
        command = [sys.executable, "-c", HOLDS_OPEN, busy.location]
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, env={"DJANGO_SETTINGS_MODULE": "shop.settings"}, **pipes) as other:
            assert other.stdout is not None and other.stdout.readline()
            [found] = run("keyspace_clients", "--location", busy.location, "--json").json
            assert (found["process"], found["site"]) == (other.pid, "shop.settings")
            assert "shop.settings" in run("keyspace_clients", "--location", busy.location).out
            other.communicate(b"\n")
        assert run("keyspace_clients", "--location", busy.location).out == "No other process has the store open.\n"
        return
    clients = run("keyspace_clients", "--location", busy.location, "--seconds", 0.5, "--json").json
    assert clients[0]["calls_per_s"] > 1 and clients[0]["address"].startswith("127.0.0.1:")
    assert clients[0]["connected_s"] >= 0 and clients[0]["process"]
    assert "127.0.0.1:" in run("keyspace_clients", "--location", busy.location, "--seconds", 0.1).out


def test_slow_calls(place: Place) -> None:
    call = ("set_many", 0, [(b"%s%05d" % (b"\x1b[2J", number), (1, 0, b"secret")) for number in range(20_000)], None)
    if place.kind == "folder":
        slow_calls.note_in_folder(place.location, [call], 0.5)
    else:
        place.engine.execute(*call)
    calls = run("keyspace_slowlog", "--location", place.location, "--json", "--limit", 200).json
    [found] = [call for call in calls if call["operation"] == "set_many" and call["keys_in_all"] == 20_000][:1]
    assert found["seconds"] > 0 and found["database"] == 0 and found["keys"][0] == "\x1b[2J00000"
    out = run("keyspace_slowlog", "--location", place.location).out
    assert "set_many" in out and "and 19,997 more" in out and "secret" not in out
    assert all(character.isprintable() or character == "\n" for character in out)


@pytest.mark.parametrize("place", ["folder"], indirect=True)
@pytest.mark.parametrize("command", [["keyspace_slowlog"], ["keyspace_top", "--seconds=0.01"]], ids=["slowlog", "top"])
def test_model_keys_are_readable(place: Place, command: list[str]) -> None:
    call = ("set", 1024, b"sshop.product\0", (1, 0, b"x"), None, "always")
    place.engine.execute(*call)
    slow_calls.note_in_folder(place.location, [call], 0.5)
    assert "model shop.product sequence" in run(*command, "--location", place.location).out


def test_counting_stops_after_watching(request: pytest.FixtureRequest) -> None:
    """Messages are inspected only while a command is watching."""
    node = request.getfixturevalue("one_node")
    engine = RemoteEngine(parse_location(node.location).endpoints, timeout_ms=20_000)
    for _ in range(3):
        assert run("keyspace_clients", "--location", node.location, "--seconds", 0.05).error is None
        assert engine.execute("exists", 0, b"a") is False
    engine.close()


@pytest.mark.parametrize(
    "message",
    [
        (),
        (1,),
        7,
        None,
        (1, ["get"]),
        (1, "get"),
        (1, "get", [], b"k"),
        (1, "get", 0, [b"k"]),
        (1, "once", 1),
        (1, "set_many", 0, 7),
        (1, ("lease", 0, 0, 0, False, (1, (7,), (1,))), "status"),
    ],
)
def test_non_requests_are_not_counted(message: Any) -> None:
    counts: dict[tuple[int, bytes], list[int]] = {}
    count_keys(counts, message, lambda database, key: True, Limits())
    assert counts == {}


def test_flags(tmp_path: Path) -> None:
    for words in (
        ("keyspace_top", "--seconds", "0"),
        ("keyspace_top", "--limit", "0"),
        ("keyspace_clients", "--seconds", "61"),
        ("keyspace_slowlog", "--limit", "0"),
    ):
        assert run(*words, "--location", tmp_path).code == 1
    assert slow_calls.read_folder(str(tmp_path)) == []
