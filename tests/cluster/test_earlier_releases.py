"""A cluster founded by an earlier release is upgraded node by node, under sites of both releases."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.node import process as node_process
from django_keyspace.testing import running_cluster
from django_keyspace.testing.cluster import await_found
from tests.cluster.upgrading import await_caught_up, digests, hand_over, restart, writing
from tests.support.copies import is_from_memory, make_popular
from tests.support.earlier_releases import release_source

from .conftest import SECRET
from .releases import OURS

pytestmark = [pytest.mark.exhaustive, pytest.mark.node, pytest.mark.slow, pytest.mark.timeout(300)]

LAST_RELEASE = "805460b"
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


def test_a_rolling_upgrade(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    earlier, visits = release_source(LAST_RELEASE, tmp_path), count(1)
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

    with running_cluster(3, secret=SECRET) as cluster:
        with writing(cluster.location, ours=OURS) as writers:
            restart(cluster, "n1", OURS)
            for leader in ("n2", "n1"):
                hand_over(cluster, leader)
                visit()
            for root in (OURS, earlier):  # finish the upgrade, and go back
                for name in cluster.nodes:
                    restart(cluster, name, root)
                visit()
            result = writers["ours"].end()
        assert result["counted"] and not result["errors"]
        assert await_found(lambda: len(digests(cluster)) == 1 or None), "both releases apply the log alike"


def test_a_member_that_cannot_read_the_base_version_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_process, "PACKAGE_ROOT", release_source("ebdcdf1", tmp_path))
    monkeypatch.setenv("KEYSPACE_SECRET", SECRET)
    with running_cluster(3, secret=SECRET) as cluster:
        cache = KeyspaceCache(cluster.location, {"OPTIONS": {"timeout_ms": 60_000, "leader_timeout_ms": 60_000}})
        cache.set("k", "stored", None)
        for node in cluster.nodes.values():
            node.stop()
        for name in ("n1", "n2"):
            cluster.nodes[name].root = OURS
        for node in cluster.nodes.values():
            node.start()
        assert await_found(lambda: "Upgrade all nodes to 0.18.0 first" in cluster.nodes["n1"].errors() or None)
        assert cache.get("k") == "stored"


def test_a_new_cluster_of_the_last_release_takes_collections_without_one_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_process, "PACKAGE_ROOT", release_source(LAST_RELEASE, tmp_path))
    monkeypatch.setenv("KEYSPACE_SECRET", SECRET)
    with running_cluster(3, secret=SECRET) as cluster:
        cache = KeyspaceCache(cluster.location, {"OPTIONS": {"timeout_ms": 60_000, "leader_timeout_ms": 60_000}})
        cache.set("k", "stored", None)
        for node in cluster.nodes.values():
            node.stop()
        for name in ("n1", "n2"):
            cluster.nodes[name].root = OURS
            cluster.nodes[name].start()
        assert cache.rpush("list", "first") == 1
        cluster.nodes["n3"].start()
        await_caught_up(cluster, "n3")
        assert await_found(lambda: len(digests(cluster)) == 1 or None)


def test_members_of_this_release_and_the_last_elect_each_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    earlier = release_source(LAST_RELEASE, tmp_path)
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
    earlier = release_source(LAST_RELEASE, tmp_path)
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
