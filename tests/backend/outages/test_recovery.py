"""``on_error="miss"``: the backlog of an outage ends while the site keeps writing, and real invalidations go first."""

import asyncio
import itertools
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.outages import backlog_sender, delete_backlog, pending_deletes
from django_keyspace.exceptions import MissingKey
from django_keyspace.testing import running_node
from tests.backend.outages.folders import failing_writes, folder_cache, in_block
from tests.support.waiting import await_condition

WRITERS: dict[str, Callable[[KeyspaceCache, int], object]] = {
    "set": lambda cache, number: cache.set("menu", number),
    "aset": lambda cache, number: asyncio.run(cache.aset("menu", number)),
    "set_many": lambda cache, number: cache.set_many({f"k{(number * 10 + n) % 200}": 1 for n in range(10)}),
    "cas": lambda cache, number: cache.cas("menu", [1], [2]),
    "delete": lambda cache, number: cache.delete("menu"),
    "tags": lambda cache, number: cache.invalidate_tags("menu"),
    "prune": lambda cache, number: cache.prune(f"k{number}:"),
    "pattern": lambda cache, number: cache.delete_pattern("*enu"),
    "clear": lambda cache, number: cache.clear(),
    "batch": lambda cache, number: in_block(cache.batch(), "prune", "menu"),
}


@pytest.mark.slow
@pytest.mark.parametrize("writer", WRITERS)
def test_the_backlog_ends_beside_continuous_writers(
    store_folder: Path, monkeypatch: pytest.MonkeyPatch, writer: str
) -> None:
    """Each of the backlog's calls outlasts the patience of the writers."""
    monkeypatch.setattr(pending_deletes, "PATIENCE_S", 0)
    monkeypatch.setattr(pending_deletes, "RETRY_S", 0.01)
    monkeypatch.setattr(backlog_sender, "SLICE_KEYS", 20)
    cache, numbers, is_over = folder_cache(store_folder), itertools.count(), threading.Event()
    engine = cache._alias_state.pending
    send = engine._send_operation
    monkeypatch.setattr(engine, "_send_operation", lambda *call: time.sleep(0.02) or send(*call))

    def write() -> None:
        while not is_over.wait(0.005):
            WRITERS[writer](cache, next(numbers))

    with failing_writes(cache):
        cache.set_many(dict.fromkeys(["menu", *(f"k{n}" for n in range(200))], 1))
        WRITERS[writer](cache, 0)
        cache.delete_pattern("me*u")
    with ThreadPoolExecutor(4) as pool:
        writers = [pool.submit(write) for _ in range(4)]
        try:
            await_condition(lambda: not engine._has_work())
        finally:
            is_over.set()
    assert [each.result() for each in writers] == [None] * 4


@pytest.mark.usefixtures("_no_retries")
def test_a_write_does_not_wait_for_the_rest_of_the_backlog(store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cache, keys = folder_cache(store_folder), [f"k{number}" for number in range(100)]
    cache.set_many(dict.fromkeys(keys, "old"))
    with failing_writes(cache):
        cache.set_many(dict.fromkeys(keys, "skipped"))
    engine, started, finish = cache._alias_state.pending, threading.Event(), threading.Event()
    send = engine._send_operation

    def holds_the_first_call(*call: Any) -> Any:
        if not started.is_set():
            started.set()
            finish.wait(60)
        return send(*call)

    monkeypatch.setattr(engine, "_send_operation", holds_the_first_call)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(cache.keys)
        try:
            assert started.wait(60)
            assert cache.add("k99", "new") and cache.get("k99") == "new"
        finally:
            finish.set()
    assert cache.list_key_values() == {"k99": "new"}


@pytest.mark.usefixtures("_no_retries")
@pytest.mark.parametrize(("share_of_timeout", "left"), [(0.01, 0), (0.3, 4)])
def test_a_call_leaves_the_backlog_after_half_of_its_timeout(
    store_folder: Path, monkeypatch: pytest.MonkeyPatch, share_of_timeout: float, left: int
) -> None:
    cache, other = folder_cache(store_folder), KeyspaceCache(str(store_folder), {})
    keys = [f"k{number}" for number in range(12)]
    cache.set_many(dict.fromkeys(keys, "old"))
    with failing_writes(cache):
        cache.delete_many(keys)
    engine, calls = cache._alias_state.pending, []
    send, call_s = engine._send_operation, share_of_timeout * engine._config.timeout_ms / 1000
    monkeypatch.setattr(engine, "_send_operation", lambda *call: calls.append(call) or send(*call))
    monkeypatch.setattr(backlog_sender, "steady_s", lambda: len(calls) * call_s)
    assert cache.set("unrelated", 1)
    assert len(other.get_many(keys)) == left
    assert cache.get_many(keys) == {}


@pytest.mark.usefixtures("_no_retries")
def test_invalidations_go_before_skipped_writes(store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cache, other = folder_cache(store_folder), KeyspaceCache(str(store_folder), {})
    fills, outdated = [f"fill{number}" for number in range(50)], ["price", "page:1", "tagged"]
    cache.set_many(dict.fromkeys([*fills, *outdated], "old"))
    cache.set("tagged", "old", tags="prices")
    with failing_writes(cache):
        cache.set_many(dict.fromkeys([*fills, "price"], "new"))
        cache.delete("price"), cache.delete_pattern("*ge:1"), cache.invalidate_tags("prices")
        cache.set("price", "new")
    engine, states = cache._alias_state.pending, []
    send = engine._send_operation

    def records_the_state(*call: Any) -> Any:
        states.append((len(other.get_many(outdated)), len(other.get_many(fills))))
        return send(*call)

    monkeypatch.setattr(engine, "_send_operation", records_the_state)
    cache.set("answered", 1)
    assert (0, len(fills)) in states and other.get_many(fills) == {}


@pytest.mark.usefixtures("_no_retries")
def test_a_pending_tag_holds_up_no_plain_write(store_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cache = folder_cache(store_folder)
    cache.set("tagged", "old", tags="prices")
    with failing_writes(cache):
        cache.invalidate_tags("prices")
    monkeypatch.setattr(
        cache._alias_state.pending._sender, "flush", lambda *arguments, **keywords: ()
    )  # still in flight
    assert cache.set("k", 1) and cache.delete("k") and cache.get("tagged") is None


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.usefixtures("_no_retries")
def test_a_process_that_exits_makes_a_last_attempt(caplog: pytest.LogCaptureFixture) -> None:
    with running_node() as node:
        cache = KeyspaceCache(node.location, {"OPTIONS": {"on_error": "miss", "timeout_ms": 60_000}})
        cache.set("price", "old")
        cache._alias_state.pending.remember(("delete", 0, b":1:price"))
        cache._alias_state.pending._send_before_exit()
        assert KeyspaceCache(node.location, {}).get("price") is None and "exits" not in caplog.text


EXITING_COMMAND = """
import contextlib, sys
from django.conf import settings
from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.outages import pending_deletes
from django_keyspace.exceptions import NoConnection

settings.configure(SECRET_KEY="k")
pending_deletes.EXIT_WAIT_S = float(sys.argv[2])
with contextlib.suppress(NoConnection):
    KeyspaceCache(sys.argv[1], {"OPTIONS": {"on_error": sys.argv[3]}}).invalidate_tags("prices")
sys.exit(3)
"""


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.parametrize("on_error", ["raise", "miss"])
@pytest.mark.parametrize("returns", [True, False])
def test_a_process_that_exits_waits_to_invalidate_its_tags(on_error: str, returns: bool) -> None:
    with running_node() as node:
        cache = KeyspaceCache(node.location, {"OPTIONS": {"timeout_ms": 60_000}})
        cache.set("price", "old", tags="prices")
        node.stop()
        command = [sys.executable, "-c", EXITING_COMMAND, node.location, "60" if returns else "0.1", on_error]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
            assert any(line.startswith("Waiting up to") for line in process.stderr)
            if not returns:
                process.wait()
            node.start()
            has_given_up = "exits before" in process.stderr.read()
        assert (process.returncode, has_given_up) == (3, not returns)
        assert cache.get("price") == (None if returns else "old")


def test_an_invalidation_of_a_test_does_not_delay_the_exit(store_folder: Path) -> None:
    cache = folder_cache(store_folder)
    with failing_writes(cache):
        cache.invalidate_tags("prices")
        assert cache._alias_state.pending._tags and not cache._alias_state.pending._delays_exit()


def test_a_target_that_fails_again_while_it_is_sent_stays() -> None:
    backlog = delete_backlog.Backlog(0)
    for key in (b"a", b"b"):
        backlog.add(key, delete_backlog.Failure(1), is_urgent=True)
    sent = backlog.pending(backlog.next_any(8))
    backlog.add(b"a", delete_backlog.Failure(2), is_urgent=False)
    backlog.remove(sent)
    assert backlog.next_urgent(8) == [b"a"] and len(backlog) == 1


WORKER = """
import os, sys
if sys.argv[2] == "in Celery":
    from celery.signals import worker_process_shutdown
from django.conf import settings
settings.configure(SECRET_KEY="k")
from tests.backend.outages.folders import failing_writes, folder_cache
cache = folder_cache(sys.argv[1])
(outage := failing_writes(cache)).__enter__()
cache.delete("session"), cache.set_many({"a": 1, "b": 2})
if sys.argv[2] == "recovers":
    outage.__exit__(None, None, None)
    cache.keys()
if sys.argv[2] == "in Celery":
    worker_process_shutdown.send(sender=None, pid=os.getpid(), exitcode=0)
    os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.parametrize("store", ["stays down", "recovers", "in Celery"])
def test_a_process_that_exits_logs_its_lost_invalidations(store_folder: Path, store: str) -> None:
    if store == "in Celery":
        pytest.importorskip("celery")
    command = [sys.executable, "-c", WORKER, str(store_folder), store]
    log = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=True).stderr
    words = ("This process exits", "failed deletes: 1, keys of failed writes: 2", "cache.clear()")
    assert [word in log for word in words] == [store != "recovers"] * 3


@pytest.mark.usefixtures("_no_retries")
@pytest.mark.parametrize("method", ["incr", "decr", "incr_float", "incr_double", "incr_version"])
def test_the_error_of_a_counter_tells_an_outage_from_a_missing_key(store_folder: Path, method: str) -> None:
    cache = folder_cache(store_folder)
    with pytest.raises(MissingKey, match="'visits' not found"):
        getattr(cache, method)("visits")
    with failing_writes(cache), pytest.raises(MissingKey, match=r"'visits' cannot .* store is unavailable"):
        getattr(cache, method)("visits")
