"""A cluster founded by an earlier release is upgraded node by node, under sites of both releases."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from django_keyspace import __version__
from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.writes import planner
from django_keyspace.node import process as node_process
from django_keyspace.testing import running_cluster
from django_keyspace.testing.cluster import await_found
from tests.cluster.upgrading import await_caught_up, digests, hand_over, restart, writing
from tests.management.conftest import run
from tests.support.copies import is_from_memory, make_popular
from tests.support.earlier_releases import RELEASES, release_source

from .conftest import SECRET
from .releases import OURS

pytestmark = [pytest.mark.exhaustive, pytest.mark.node, pytest.mark.slow, pytest.mark.timeout(300)]

SITE = """
import sys, django
from django.conf import settings
options = {"timeout_ms": 60_000, "leader_timeout_ms": 60_000}
entry = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": sys.argv[1], "OPTIONS": options}
settings.configure(SECRET_KEY="x" * 50, CACHES={"default": entry})
django.setup()
from django.core.cache import cache
from django.db import models
from django_keyspace import kv

class Visit(kv.Model):
    page = models.CharField(max_length=9)
    class Meta:
        app_label, indexes = "shop", ["page"]

with cache.lock("visit") as lock:
    tokens = [*cache.get("tokens", []), lock.token]
    cache.set("tokens", tokens, 3600)
assert tokens == sorted(set(tokens))
Visit.objects.create(page="home")
cache.set_many({f"news:{number}": "text " * 500 for number in range(20)})
assert cache.append("news:1", "more") == 2504 and cache.add("news:new", [1])
assert cache.get_or_set("news:slow", lambda: {1}) == {1}
assert cache.prune("news:") == 22
print(len(tokens), cache.incr("visits", default=0), Visit.objects.filter(page="home").count())
"""


@pytest.mark.parametrize("release", RELEASES)
def test_a_rolling_upgrade(release: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    earlier, visits = release_source(release, tmp_path), count(1)
    monkeypatch.setattr(node_process, "PACKAGE_ROOT", earlier)
    monkeypatch.setenv("KEYSPACE_SECRET", SECRET)

    def visit() -> None:
        for root in (earlier, OURS):
            command, environment = (
                [sys.executable, "-P", "-c", SITE, cluster.location],
                node_process.node_environment(root),
            )
            done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
            assert done.stdout.split() == [str(next(visits))] * 3, done.stderr

    def status() -> str:
        return run("keyspace_status", "--location", cluster.location, "--timeout", 20_000).out

    with running_cluster(3, secret=SECRET) as cluster:
        with writing(cluster.location, ours=OURS) as writers:
            restart(cluster, "n1", OURS)
            assert f"different releases: 0.1.0 (n2, n3), {__version__} (n1)" in status()
            for leader in ("n2", "n1"):
                hand_over(cluster, leader)
                visit()
            result = writers["ours"].end()
        assert result["counted"] and not result["errors"]
        assert await_found(lambda: len(digests(cluster)) == 1 or None), "both releases apply the log alike"
        restart(cluster, "n1", earlier)  # a downgrade is possible until the upgrade is complete
        for name in cluster.nodes:
            restart(cluster, name, OURS)
        visit()
        assert "different releases" not in status()
        assert await_found(lambda: len(digests(cluster)) == 1 or None)


def test_large_values_are_stored_at_each_step_of_an_upgrade(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_process, "PACKAGE_ROOT", release_source("ebdcdf1", tmp_path))
    monkeypatch.setenv("KEYSPACE_SECRET", SECRET)
    page = "text " * 10_000

    def uses_pieces() -> bool:
        assert cache.seize("k") == page + "!" and cache.add("k", page) and not cache.add("k", "other")
        assert cache.append("k", "!") == len(page) + 1
        assert await_found(lambda: len(digests(cluster)) == 1 or None)
        return any("writes entries of version 4" in node.errors() for node in cluster.nodes.values())

    with running_cluster(3, secret=SECRET) as cluster:
        cache = KeyspaceCache(cluster.location, {"OPTIONS": {"timeout_ms": 60_000, "leader_timeout_ms": 60_000}})
        cache.set("k", page + "!")
        for name in ("n1", "n2"):
            restart(cluster, name, OURS)
            for leader in ("n3", name):
                hand_over(cluster, leader)
                assert not uses_pieces()
        restart(cluster, "n3", OURS)
        for leader in cluster.nodes:
            hand_over(cluster, leader)
            assert uses_pieces()


def test_values_with_tags_are_stored_at_each_step_of_an_upgrade(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_process, "PACKAGE_ROOT", release_source("73b7dc9", tmp_path))
    monkeypatch.setattr(planner._old_nodes, "retry_s", 0)
    monkeypatch.setenv("KEYSPACE_SECRET", SECRET)

    def uses_new_entries() -> bool:
        cache = KeyspaceCache(cluster.location, {"OPTIONS": {"timeout_ms": 60_000, "leader_timeout_ms": 60_000}})
        assert cache.get_or_set("k", 1, tags="t") == cache.get("k") == 1
        assert cache.invalidate_tags("t") and cache.get("k") is None
        assert cache.set("l", 2, tags="t") and cache.get("l") == 2
        assert await_found(lambda: len(digests(cluster)) == 1 or None)
        cache.invalidate_tags("t")
        return any("writes entries of version 3" in node.errors() for node in cluster.nodes.values())

    with running_cluster(3, secret=SECRET) as cluster:
        assert not uses_new_entries()
        restart(cluster, "n1", OURS)
        hand_over(cluster, "n1")
        assert not uses_new_entries()
        for name in ("n2", "n3"):
            restart(cluster, name, OURS)
        assert uses_new_entries()


def test_members_of_this_release_and_the_last_elect_each_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    earlier = release_source("2c99e85", tmp_path)
    monkeypatch.setattr(node_process, "PACKAGE_ROOT", earlier)
    monkeypatch.setenv("KEYSPACE_SECRET", SECRET)
    visits = count(1)
    with running_cluster(3, secret=SECRET) as cluster:
        cache = KeyspaceCache(cluster.location, {"OPTIONS": {"timeout_ms": 60_000, "leader_timeout_ms": 60_000}})
        for upgraded in ("n1", "n2"):
            restart(cluster, upgraded, OURS)
            for leader in (upgraded, "n3"):
                hand_over(cluster, leader)
                cluster.nodes[leader].kill()
                assert cache.incr("visits", default=0) == next(visits)
                cluster.nodes[leader].start()
                await_caught_up(cluster, leader)


WORKER = """
import sys
from django.conf import settings
settings.configure(SECRET_KEY="x" * 50)
from django.core.signals import request_started
from django_keyspace.backend import KeyspaceCache

cache = KeyspaceCache(sys.argv[1], {"OPTIONS": {"timeout_ms": 60_000, "consistency": "request"}})
for line in sys.stdin:
    request_started.send(None)
    print(cache.get(line.strip()), cache.set(line.strip(), "from the worker"), flush=True)
"""


def test_leases_begin_once_the_last_member_without_them_is_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    earlier = release_source("805460b", tmp_path)
    monkeypatch.setattr(node_process, "PACKAGE_ROOT", earlier)
    monkeypatch.setenv("KEYSPACE_SECRET", SECRET)
    keys = map(str, count())
    with running_cluster(3, secret=SECRET) as cluster, ExitStack() as stack:
        cache = KeyspaceCache(cluster.location, {"OPTIONS": {"timeout_ms": 60_000}})
        command = [sys.executable, "-P", "-c", WORKER, cluster.location]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        worker = stack.enter_context(subprocess.Popen(command, env=node_process.node_environment(earlier), **pipes))
        for upgraded, leader in (("n1", "n2"), ("n2", "n1"), ("n3", "n1")):
            restart(cluster, upgraded, OURS)
            hand_over(cluster, leader)
            cache.set(key := next(keys), "popular")
            read = partial(cache.get, key)
            if upgraded == "n3":
                make_popular(cache, read)
            else:
                assert not any(is_from_memory(cache, read) for _ in range(100))
            print(key, file=worker.stdin, flush=True)
            assert worker.stdout.readline() == "popular True\n"
            assert read() == "from the worker"
