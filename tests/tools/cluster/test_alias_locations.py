"""A site that moves from folders to a node keeps its aliases apart and durable, or is warned."""

import copy
import shlex
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path
from typing import Any
from urllib.parse import urlparse

import pytest
from django.core.cache import caches as site_caches
from django.core.management import call_command

from django_keyspace.checks import check_aliases
from django_keyspace.node.process import free_ports, node_environment
from django_keyspace.store import forget_store, open_store
from django_keyspace.testing import running_cluster, running_node
from django_keyspace.tools.cluster.alias_locations import (
    copy_lines,
    has_left_single_node,
    location_lines,
    site_configs,
)
from tests.management.conftest import run
from tests.support.waiting import await_condition

NODE = "keyspace://127.0.0.1:1"
DURABLE = {"durability": "commit", "evictable": False}


def entry(location: object, prefix: str = "", **options: Any) -> dict[str, Any]:
    backend = "django_keyspace.backend.KeyspaceCache"
    return {"BACKEND": backend, "LOCATION": str(location), "TIMEOUT": None, "KEY_PREFIX": prefix, "OPTIONS": options}


def ids(ignored: str = "keyspace.I002") -> list[str | None]:
    return [message.id for message in check_aliases() if message.id not in ("keyspace.W011", ignored)]


@pytest.mark.parametrize(
    ("other", "is_warned"),
    [
        (entry(f"{NODE}/0", evictable=False), True),
        (entry("localhost:1", evictable=False, consistency="dirty"), True),
        (entry(f"{NODE},127.0.0.1:2", on_error="miss"), True),
        (entry(f"{NODE}/1", evictable=False), False),
        (entry(NODE, database=1), False),
        (entry("keyspace://127.0.0.1:2"), False),
        (entry(NODE, "other"), False),
        (entry(NODE, consistency="dirty"), False),
        (entry(NODE, consistency="safe"), False),
    ],
)
def test_aliases_with_the_same_keys_are_warned(settings: Any, other: dict[str, Any], is_warned: bool) -> None:
    settings.CACHES = {"default": entry(NODE), "other": other}
    assert ids() == ["keyspace.W014"] * is_warned
    is_error = any(message.is_serious() for message in check_aliases())
    assert is_error == (is_warned and "evictable" in other["OPTIONS"])


@pytest.mark.parametrize("database", [0, 1])
def test_a_copy_before_the_settings_change_names_the_missing_step(settings: Any, tmp_path: Path, database: int) -> None:
    settings.CACHES = {"default": entry(tmp_path)}
    store = open_store(str(tmp_path))
    store.read("status")
    forget_store(store)
    ran = run("keyspace_copy", tmp_path, "default", "--database", 0, "--to-database", database)
    assert "Change its LOCATION" in str(ran.error)


def test_aliases_of_one_folder_are_warned_too(settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": entry(tmp_path, durability="commit"), "records": entry(tmp_path, **DURABLE)}
    assert ids() == ["keyspace.W014"]


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.parametrize(
    ("durability", "if_durable", "if_evictable"),
    [("none", ["keyspace.W023"], ["keyspace.W023"]), ("interval", [], ["keyspace.W023"]), ("commit", [], [])],
)
def test_the_node_is_asked_for_its_durability(
    settings: Any, durability: str, if_durable: list[str], if_evictable: list[str]
) -> None:
    with running_node(durability=durability) as node:
        settings.CACHES = {"default": entry(node.location, **node.options, **DURABLE)}
        assert ids() == if_durable
        settings.CACHES = {"default": entry(node.location, **node.options, durability="commit")}
        assert ids() == if_evictable


def test_a_node_that_is_down_causes_only_a_note(settings: Any) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        settings.CACHES = {"default": entry(f"127.0.0.1:{unused.getsockname()[1]}", **DURABLE)}
        assert ids(ignored="") == ["keyspace.I002"]


@pytest.mark.slow
@pytest.mark.node
def test_the_note_says_why_a_running_node_could_not_be_asked(settings: Any) -> None:
    with running_node(durability="commit", secret="a secret of the node") as node:
        settings.CACHES = {"default": entry(node.location, secret="a secret of the site", **DURABLE)}
        (note,) = check_aliases()
        assert note.id == "keyspace.I002" and "secret" in note.hint


@pytest.mark.slow
@pytest.mark.node
def test_printed_commands_copy_each_alias_to_its_database(settings: Any, tmp_path: Path) -> None:
    shared, records = tmp_path / "my cache", tmp_path / "records"
    entries = {"default": entry(shared), "sessions": entry(shared, database=1), "records": entry(records, **DURABLE)}
    settings.CACHES = copy.deepcopy(entries)
    assert copy_lines(site_configs()) == [], "a new site has nothing to copy"
    for alias in entries:
        site_caches[alias].set("key", alias)
    commands = copy_lines(site_configs())[1:]
    with running_node() as node:
        exec("\n".join(location_lines(node.location, site_configs())), {"CACHES": entries})
        settings.CACHES = entries
        for command in commands:
            call_command(*shlex.split(command)[2:], verbosity=0)
        assert [site_caches[alias].get("key") for alias in entries] == list(entries)


@pytest.mark.parametrize(
    ("entries", "databases"),
    [
        ([entry("/a"), entry("/b", evictable=False), entry("/c")], [0, 1, 2]),
        ([entry("/a"), entry("/b"), entry("/a", database=1)], [0, 2, 1]),
        ([entry("/a", database=1), entry("/b", DATABASE=1)], [1, 0]),
        ([entry("/a"), entry("/a", "other"), entry("/b")], [0, 0, 1]),
        ([entry("/a"), entry(NODE), entry(f"{NODE}/3")], [1, 0, 3]),
        ([entry(NODE), entry(NODE, evictable=False)], [1, 0]),
        ([entry("/a"), entry("/a", consistency="safe")], [0, 0]),
    ],
)
def test_printed_locations_keep_aliases_apart_and_stay_the_same(
    settings: Any, entries: list[dict[str, Any]], databases: list[int]
) -> None:
    settings.CACHES = dict(zip(("default", "second", "third"), entries, strict=False))
    for _ in range(2):
        moved = copy.deepcopy(settings.CACHES)
        exec("\n".join(location_lines(f"{NODE}/0", site_configs())), {"CACHES": moved})
        settings.CACHES = moved
        assert [config.database for config in site_configs().values()] == databases and ids() == []


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.parametrize("flags", [[], ["--id=n1", "--data=n1"]], ids=["development", "production"])
@pytest.mark.parametrize("cache_durability", ["interval", "commit"])
def test_the_node_prints_a_location_for_each_alias(
    settings: Any, tmp_path: Path, flags: list[str], cache_durability: str
) -> None:
    caches = {
        "default": entry(tmp_path / "cache", durability=cache_durability),
        "records": entry(tmp_path / "records", **DURABLE),
    }
    lacks_the_flag = cache_durability == "commit" and bool(flags)  # a development node sets it by itself
    (tmp_path / "shop.py").write_text(f"INSTALLED_APPS = ['django_keyspace']\nSECRET_KEY = 'x'\nCACHES = {caches}\n")
    (tmp_path / "records").mkdir()
    command = [sys.executable, "-m", "django", "keyspace_node", "--settings=shop", "--listen=0", *flags]
    with subprocess.Popen(command, cwd=tmp_path, env=node_environment(), stdout=subprocess.PIPE, text=True) as node:
        try:
            lines = list(takewhile(lambda line: "keyspace_copy" not in line, node.stdout))
            exec("".join(line for line in lines if line.startswith("CACHES")), {"CACHES": caches})
            settings.CACHES = caches
            assert [(one.is_remote, one.database) for one in site_configs().values()] == [(True, 0), (True, 1)]
            assert ids() == (["keyspace.W023"] if lacks_the_flag else [])
            needed = "commit" if cache_durability == "commit" else "auto"
            assert flags or f"--durability {needed}" in "".join(lines), "it syncs no more than needed"
            assert flags or f"--id dev --data {tmp_path / 'keyspace-node'} " in "".join(lines), "it keeps its data"
            port = urlparse(caches["default"]["LOCATION"]).port
            assert flags or f"--listen 0.0.0.0:{port} " in "".join(lines), "it keeps its port"
        finally:
            node.terminate()
        assert ("restart it with --durability commit" in node.stdout.read()) is lacks_the_flag


def test_printed_settings_keep_the_options(settings: Any) -> None:
    shared = {"OPTIONS": {"timeout_ms": 77}}
    settings.CACHES = entries = {
        "default": entry("/a") | shared,
        "redis": {"BACKEND": "django_keyspace.backend.DjangoRedisCache", "LOCATION": "/b"},
        "records": {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": "/c"} | shared,
        "chosen": entry("/d", consistency="dirty"),
        "its safe twin": entry("/d"),
    }
    exec("\n".join(location_lines(f"{NODE}/0", site_configs())), {"CACHES": entries})
    assert [config.consistency for config in site_configs().values()] == ["safe", "safe", "safe", "dirty", "safe"]
    assert entries["default"]["OPTIONS"]["timeout_ms"] == 77


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no clusters")
def test_commands_name_all_voters(settings: Any, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(
        "INSTALLED_APPS = ['django_keyspace']\n" + f"CACHES = {{'default': {entry(tmp_path)}}}"
    )
    with running_cluster() as cluster:
        member, voters = cluster.leader(), ",".join(cluster.addresses.values())
        for location in (member.location, cluster.location):
            settings.CACHES = {"default": entry(location)}
            for flags in ([], ["--json"], ["--check"]):
                ran = await_condition(lambda flags=flags: (ran := run("keyspace_status", *flags)).code == 0 and ran)
                assert (voters in ran.out) == (location == member.location)
        command = [sys.executable, "-m", "django", "keyspace_node", "--settings=shop", "--id=n4", "--data=n4"]
        command += [f"--listen={free_ports(1)[0]}", f"--join={member.address}"]
        with subprocess.Popen(command, cwd=tmp_path, env=node_environment(), stdout=subprocess.PIPE, text=True) as node:
            try:
                assert cluster.location in next(line for line in node.stdout if line.startswith("CACHES"))
            finally:
                node.kill()


@pytest.mark.slow
@pytest.mark.node
def test_the_cluster_advises_copying_what_the_development_node_holds(settings: Any, tmp_path: Path) -> None:
    entries = {"default": entry(tmp_path / "cache"), "records": entry(tmp_path / "records", **DURABLE)}
    (tmp_path / "shop.py").write_text(f"INSTALLED_APPS = ['django_keyspace']\nSECRET_KEY = 'x'\nCACHES = {entries}\n")

    @contextmanager
    def moved_to(*words: str, until: str) -> Iterator[list[str]]:
        command = [sys.executable, "-u", "-m", "django", *words, "--settings=shop"]
        with subprocess.Popen(
            command, cwd=tmp_path, env=node_environment(), stdout=subprocess.PIPE, text=True
        ) as server:
            try:
                lines, caches = list(takewhile(lambda line: until not in line, server.stdout)), copy.deepcopy(entries)
                exec("".join(line for line in lines if line.startswith("CACHES")), {"CACHES": caches})
                settings.CACHES = caches
                yield [line for line in lines if "keyspace_copy" in line]
            finally:
                server.terminate()
                server.communicate()

    settings.CACHES = entries
    for alias in entries:
        site_caches[alias].set("key", "folder")
    with moved_to("keyspace_node", "--listen=0", until="keyspace_copy"):
        site_caches["records"].set("key", "node")
    with moved_to("keyspace_cluster", "--nodes=1", "--port=0", until="Ctrl-C") as commands:
        for command in commands:
            call_command(*shlex.split(command)[2:], verbosity=0)
        assert [site_caches[alias].get("key") for alias in entries] == ["folder", "node"]


@pytest.mark.parametrize(
    ("nodes", "has_left"),
    [("127.0.0.1:2", False), ("127.0.0.1:1", True), ("127.0.0.1:2,127.0.0.1:3", True), ("cache.test:1", True)],
)
def test_a_site_on_the_cluster_has_left_the_development_node(settings: Any, nodes: str, has_left: bool) -> None:
    settings.CACHES = {"default": entry(f"keyspace://{nodes}")}
    assert has_left_single_node(NODE, site_configs()) is has_left


def test_a_folder_that_the_node_replaces_is_named(settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": entry(tmp_path)}
    *_, command, note = copy_lines(site_configs(), "keyspace-node", {0})
    assert "keyspace_copy keyspace-node" in command and f"leaves out {tmp_path}" in note
