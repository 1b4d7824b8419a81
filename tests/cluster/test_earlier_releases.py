"""Nodes of the last release are upgraded one by one, under sites of both releases. Older peers are refused."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import ProtocolError
from django_keyspace.node import process as node_process
from django_keyspace.testing import RunningCluster, running_cluster, running_node
from django_keyspace.testing.cluster import await_found
from tests.cluster.upgrading import await_caught_up, digests, hand_over, restart, writing
from tests.support.earlier_releases import LAST_RELEASE, release_source

from .conftest import SECRET
from .helpers import await_log, await_true
from .releases import OURS

pytestmark = [pytest.mark.exhaustive, pytest.mark.node, pytest.mark.slow, pytest.mark.timeout(300)]

REFUSED_RELEASE = "1b36d98"
REFUSAL = "runs django-keyspace 0.19.0, but the other side works only with 0.20.0 or later. Upgrade all sites and nodes"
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


def has_answered_early(cluster: RunningCluster) -> bool:
    return any(cluster.ask(name, "node_status")["early_answers"] for name in cluster.nodes)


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
                if root == OURS:
                    await_true(lambda: has_answered_early(cluster), "the upgraded cluster gives no early answers")
            result = writers["ours"].end()
        assert result["counted"] and not result["errors"]
        assert await_found(lambda: len(digests(cluster)) == 1 or None), "both releases apply the log alike"


def test_an_older_member_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEYSPACE_SECRET", SECRET)
    with running_cluster(3, secret=SECRET) as cluster:
        old = cluster.followers()[0]
        leader = cluster.leader().node_id
        old.stop()
        old.root = release_source(REFUSED_RELEASE, tmp_path)
        old.start()
        for name in (leader, old.node_id):
            await_log(cluster, name, f"Node {old.node_id} {REFUSAL}")
        members = cluster.ask(leader, "node_status")["members"]
        assert [member["name"] for member in members if not member["is_connected"]] == [old.node_id]


def test_an_older_site_and_an_older_node_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    older = release_source(REFUSED_RELEASE, tmp_path)
    with running_node() as node:
        command = [sys.executable, "-P", "-c", SITE, node.location]
        environment = node_process.node_environment(older)
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert f"The client {REFUSAL}" in done.stderr
        node.stop()
        node.root = older
        node.start()
        with pytest.raises(ProtocolError, match=REFUSAL):
            KeyspaceCache(node.location, {}).get("k")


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


class Workers:
    """Processes of ``reading_worker.py``: one of each release."""

    def __init__(self, processes: list[subprocess.Popen[str]]) -> None:
        self._processes = processes

    def statistics(self) -> list[dict[str, Any]]:
        for process in self._processes:
            print(file=process.stdin, flush=True)
        return [json.loads(process.stdout.readline()) for process in self._processes]

    def await_traffic(self) -> None:
        """Wait until each worker has written twice more, and has read from memory."""
        before = self.statistics()

        def has_passed() -> bool:
            pairs = list(zip(before, self.statistics(), strict=True))
            have_written = all(now["writes"] >= then["writes"] + 2 for then, now in pairs)
            return have_written and all(now["from_memory"] > then["from_memory"] + 100 for then, now in pairs)

        try:
            await_true(has_passed, "the workers do not write, or do not read from memory")
        except AssertionError as error:
            error.add_note(f"Their statistics went from {before} to {self.statistics()}.")
            raise

    def finish(self, location: str) -> None:
        """End the workers, and check that no call has failed, no read was stale, and no write was lost."""
        results = [json.loads(process.communicate("", timeout=90)[0]) for process in self._processes]
        print(results)
        assert [result["errors"] for result in results] == [[], []]
        cache = KeyspaceCache(location, {"OPTIONS": {"timeout_ms": 60_000}})
        assert [cache.get(f"count:{number}") for number in range(2)] == [result["writes"] for result in results]


@contextmanager
def working(location: str, earlier: Path, folder: Path) -> Iterator[Workers]:
    board = folder / "board"
    board.write_bytes(bytes(2 * 8))
    program = Path(__file__).with_name("reading_worker.py")
    processes = []
    with ExitStack() as stack:
        for number, root in enumerate([OURS, earlier]):
            command = [sys.executable, "-P", program, location, board, str(number)]
            environment = node_process.node_environment(root)
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            processes.append(stack.enter_context(subprocess.Popen(command, env=environment, **pipes)))
            stack.callback(processes[-1].kill)
        yield Workers(processes)


def test_reads_stay_safe_and_come_from_memory_while_a_cluster_is_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    earlier = release_source(LAST_RELEASE, tmp_path)
    monkeypatch.setattr(node_process, "PACKAGE_ROOT", earlier)
    monkeypatch.setenv("KEYSPACE_SECRET", SECRET)
    with running_cluster(3, secret=SECRET) as cluster, working(cluster.location, earlier, tmp_path) as workers:
        workers.await_traffic()
        for upgraded in ("n1", "n2", "n3"):
            restart(cluster, upgraded, OURS)
            for leader in (upgraded, "n3"):  # n3 is of the last release until the end
                hand_over(cluster, leader)
                workers.await_traffic()
        workers.finish(cluster.location)
        assert await_found(lambda: len(digests(cluster)) == 1 or None)


def test_reads_stay_safe_and_come_from_memory_while_a_single_node_is_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    earlier = release_source(LAST_RELEASE, tmp_path)
    monkeypatch.setattr(node_process, "PACKAGE_ROOT", earlier)
    with running_node() as node, working(node.location, earlier, tmp_path) as workers:
        workers.await_traffic()
        for root in (OURS, earlier, OURS):
            assert node.stop() == 0
            node.root = root
            node.start()
            workers.await_traffic()
        workers.finish(node.location)
