"""Which calls wait for a node that restarts, and what visitors notice."""

import asyncio
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from urllib.parse import urlparse

import pytest
from django.core.signals import request_finished, request_started

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.client.outages import Outage
from django_keyspace.exceptions import NoConnection, NoLeader
from django_keyspace.testing import running_cluster, running_node
from django_keyspace.testing.hooks import isolated_test
from tests.cluster.nemesis.namespaces import why_no_namespaces
from tests.deploy.run import restart_under_traffic
from tests.support.certificates import Certificates
from tests.support.doc_pages import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.node]
PATIENT = {"timeout_ms": 600_000}
"""A call that waits by mistake runs into the test's time limit."""


@pytest.mark.skipif(find_spec("gunicorn") is None, reason="gunicorn is not installed")
@pytest.mark.parametrize("uses_tls", [False, pytest.param(True, marks=pytest.mark.exhaustive)], ids=["plain", "TLS"])
def test_visitors_do_not_notice_a_restart(uses_tls: bool, tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    flags, ca = (certificates.node_options(), certificates.ca) if uses_tls else ({}, "")
    with running_node(**flags) as node:
        report = restart_under_traffic(node, "gunicorn", restarts=2, timeout_ms=50_000, ca=ca)
        assert "did not close in time" not in node.errors()
    assert report.problems == []
    assert report.workers > 4, "a reload alone makes four"


@pytest.mark.skipif(find_spec("gunicorn") is None, reason="gunicorn is not installed")
@pytest.mark.exhaustive
@pytest.mark.timeout(400)
def test_the_kubernetes_manifest() -> None:
    if reason := why_no_namespaces():
        pytest.skip(reason)
    subprocess.run([sys.executable, "-m", "tests.deploy.kubernetes", "--timeout-ms=25000"], cwd=ROOT, check=True)


@pytest.mark.parametrize(("server", "view"), [("wsgi", "sync"), ("wsgi", "async"), ("asgi", "sync"), ("none", "sync")])
def test_a_request_that_imports_the_backend_counts(server: str, view: str) -> None:
    program = Path(__file__).with_name("first_request.py")
    printed = subprocess.check_output([sys.executable, "-P", program, server, view], text=True)
    assert printed.strip() == str(server != "none")


@pytest.mark.skipif(find_spec("celery") is None, reason="Celery is not installed")
@pytest.mark.parametrize("imported", ["early", "late"])
def test_a_celery_task_counts_as_a_request(imported: str) -> None:
    program = Path(__file__).with_name("first_request.py")
    assert subprocess.check_output([sys.executable, "-P", program, "celery", imported], text=True).strip() == "True"


def test_the_requests_of_a_test_do_not_count() -> None:
    with isolated_test():
        request_started.send_robust(None)
        request_finished.send_robust(None)
    assert not Outage.serves_requests


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no clusters")
@pytest.mark.parametrize("size", [1, 2])
def test_only_a_process_that_serves_waits_for_an_unknown_node(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_keyspace.client.outages._outages", {})  # an earlier test may have had these ports
    with running_cluster(size) as cluster, ThreadPoolExecutor() as threads:
        for node in cluster.nodes.values():
            node.kill()
        cache = KeyspaceCache(cluster.location, {"OPTIONS": PATIENT})
        for _ in range(6):  # opens the circuit breaker
            with pytest.raises(NoConnection):
                cache.get("k")
        monkeypatch.setattr(Outage, "serves_requests", True)
        with pytest.raises(NoConnection):
            cache.status()
        waiting = threads.submit(cache.incr, "k", default=0)
        cluster.start()
        assert waiting.result() == 1


def test_which_calls_wait() -> None:
    pytest.importorskip("redis")
    with running_node() as node, ThreadPoolExecutor() as threads:
        KeyspaceCache(node.location, {}).set("k", 1)
        node.stop()
        cache = DjangoRedisCache(node.location, {"OPTIONS": PATIENT})
        client = cache.client.get_client()
        waiting = [threads.submit(cache.get, "k"), threads.submit(client.exists, ":1:k")]
        try:
            for health_check in (cache.status, client.ping, client.info, client.info):
                with pytest.raises(NoConnection):
                    health_check()
            assert KeyspaceCache(node.location, {"OPTIONS": PATIENT | {"on_error": "miss"}}).get("k") is None
            with pytest.raises(NoLeader):
                KeyspaceCache(node.location, {"OPTIONS": PATIENT | {"leader_timeout_ms": 20}}).get("k")
        finally:
            node.start()
        assert [future.result() for future in waiting] == [1, 1]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports a hang-up behind unread input")
def test_a_pipeline_whose_client_has_given_up_is_not_applied() -> None:
    with running_cluster(3, redis="127.0.0.1:0") as cluster:
        leader, (ours, other) = cluster.leader(), cluster.followers()
        other.kill()
        leader.kill()
        with socket.create_connection(("127.0.0.1", urlparse(ours.facts["redis"]).port), timeout=60) as client:
            client.sendall(b"GET k\r\nINCR k\r\nEXPIRE k 60\r\n")
            client.shutdown(socket.SHUT_WR)
            with client.makefile("rb") as replies:
                assert [reply.split()[0] for reply in replies] == [b"-CLUSTERDOWN"], "the writes were never started"


def test_calls_wait_for_a_name_that_does_not_resolve(monkeypatch: pytest.MonkeyPatch) -> None:
    errors: list[OSError] = []
    resolve = socket.getaddrinfo

    def flaky(host: str, *arguments: Any, **options: Any) -> Any:
        if errors:
            raise errors.pop()
        return resolve("127.0.0.1", *arguments, **options)

    with running_node() as node:
        monkeypatch.setattr(socket, "getaddrinfo", flaky)
        cache = KeyspaceCache(node.location.replace("127.0.0.1", "localhost"), {"OPTIONS": PATIENT})
        cache.set("k", 1)
        for get in (cache.get, lambda key: asyncio.run(cache.aget(key))):
            cache.shutdown()
            errors += [socket.gaierror(socket.EAI_NONAME, "Name or service not known")] * 5
            assert get("k") == 1 and not errors
