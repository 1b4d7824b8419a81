"""The numbered rules of outages in docs/internals/backend.md, on a folder, through the sync and the async methods."""

import asyncio
import contextlib
import contextvars
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.outages import bypass, pending_deletes
from django_keyspace.backend.outages.slow_streaks import LagMonitor
from django_keyspace.backend.per_request import running_requests, serving
from django_keyspace.exceptions import LockTimeout, MissingKey, NotANumber, UnknownOutcome
from tests.backend.outages.folders import before_writes, failing_writes, folder_cache, time_out
from tests.support.waiting import await_condition

pytestmark = pytest.mark.usefixtures("_no_retries")
START_THREAD = pending_deletes.InvalidatingEngine._start_thread
TIMEOUT_S = 60


class Site:
    """Calls a cache's sync methods, or their async versions if it has a loop."""

    def __init__(self, cache: KeyspaceCache, loop: asyncio.AbstractEventLoop | None) -> None:
        self.cache, self.pending, self._loop = cache, cache._alias_state.pending, loop

    def __getattr__(self, name: str) -> Any:
        if self._loop is None:
            return getattr(self.cache, name)
        return lambda *args, **kwargs: self._loop.run_until_complete(getattr(self.cache, f"a{name}")(*args, **kwargs))

    def inside(self, manager: Any, body: Callable[[Any], object] = id) -> None:
        async def enter() -> None:
            async with manager as entered:
                body(entered)

        if self._loop is None:
            with manager as entered:
                body(entered)
        else:
            self._loop.run_until_complete(enter())


Make = Callable[..., Site]


@pytest.fixture(params=["sync", "async"])
def make(request: pytest.FixtureRequest, store_folder: Path) -> Iterator[Make]:
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        loop = runner.get_loop() if request.param == "async" else None
        yield lambda **options: Site(folder_cache(store_folder, timeout_ms=TIMEOUT_S * 1000, **options), loop)


@pytest.fixture
def site(make: Make) -> Site:
    return make()


@pytest.fixture
def other(store_folder: Path) -> KeyspaceCache:
    """A cache that knows nothing of the site's failures, like that of another process."""
    return folder_cache(store_folder, on_error="raise")


def test_each_rule_has_a_test() -> None:
    page = (Path(__file__).parents[3] / "docs/internals/backend.md").read_text(encoding="utf-8")
    rules, _, _ = page.partition("### Rules")[2].partition("\n#")
    assert set(re.findall(r"^(\d+)\. ", rules, re.M)) == set(re.findall(r"test_rule_0?(\d+)", " ".join(globals())))


def set_atomically(site: Site) -> None:
    with pytest.raises(LockTimeout):
        site.inside(site.cache.atomic(), lambda block: block.set("price", "new"))


DELETES: dict[str, Callable[[Site], object]] = {
    "delete": lambda site: site.delete("price"),
    "delete_many": lambda site: site.delete_many(["none", "price"]),
    "set for no time": lambda site: site.set("price", "new", 0),
    "touch for no time": lambda site: site.touch("price", 0),
    "delete in a batch": lambda site: site.inside(site.cache.batch(), lambda block: block.delete("price")),
}
CHANGES: dict[str, Callable[[Site], object]] = {
    "set": lambda site: site.set("price", "new"),
    "set_many": lambda site: site.set_many({"none": 1, "price": "new"}),
    "replace": lambda site: site.replace("price", "new"),
    "append": lambda site: site.append("price", "er"),
    "cas": lambda site: site.cas("price", "old", "new"),
    "rename from": lambda site: site.rename("price", "none"),
    "rename to": lambda site: site.rename("none", "price"),
    "pop": lambda site: site.pop("price"),
    "set_expiry": lambda site: site.set_expiry("price", 0),
    "atomic": set_atomically,
    "prune": lambda site: site.prune("price"),
    "prune in a batch": lambda site: site.inside(site.cache.batch(), lambda block: block.prune("pr")),
    "pattern": lambda site: site.delete_pattern("*ice"),
    "clear": lambda site: site.clear(),
}
WRITES = DELETES | CHANGES | {"tags": lambda site: site.invalidate_tags("prices")}
ONE_OF_EACH_KIND = ("set", "prune", "clear", "tags")
READS: dict[str, Callable[[Site], object]] = {
    "get": lambda site: site.get("price"),
    "get_many": lambda site: site.get_many(["none", "price"]),
    "has_key": lambda site: site.has_key("price"),
    "dirty_get": lambda site: site.dirty_get("price"),
    "ttl": lambda site: site.ttl("price"),
    "listing": lambda site: site.list_key_values("p"),
}


def outdate(site: Site, write: str) -> None:
    assert site.set("price", "old", tags="prices")
    with failing_writes(site.cache):
        WRITES[write](site)


@contextlib.contextmanager
def stalled_sender(site: Site) -> Iterator[None]:
    """Let another sender take on the backlog, and stop before it has deleted anything."""
    steps = site.pending._sender._with_claim([None], lambda targets: iter([("status",)]))
    with contextlib.closing(steps), pytest.MonkeyPatch.context() as patch:
        patch.setattr(pending_deletes, "PATIENCE_S", 0)
        next(steps)
        yield


def test_rule_01_an_outdated_value_is_never_read(site: Site, other: KeyspaceCache) -> None:
    for write in WRITES:
        site.set("menu", "tea")
        outdate(site, write)
        with failing_writes(site.cache):
            assert [name for name, read in READS.items() if read(site)] == [], write
            assert site.get("menu") == (None if write in ("clear", "tags") else "tea"), write
        assert (other.get("price"), site.get("price"), other.get("price")) == ("old", None, None), write
        assert site.get("menu") == (None if write == "clear" else "tea"), write


def test_rule_01_no_call_uses_a_value_that_another_sender_has_yet_to_delete(site: Site) -> None:
    uses = [*READS.values(), CHANGES["pop"], CHANGES["cas"], CHANGES["replace"], lambda site: site.touch("price")]
    for write in ONE_OF_EACH_KIND:
        for use in uses:
            outdate(site, write)
            with stalled_sender(site):
                assert not use(site), write


def test_rule_01_a_key_is_not_read_while_its_delete_is_in_flight(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_deletes, "PATIENCE_S", 0)
    outdate(site, "set")
    with contextlib.closing(site.pending._sender.delete_keys([b":1:price"], 0)) as steps:
        next(steps)
        assert site.get("price") is None


@pytest.mark.parametrize("evictable", [True, False])
def test_rule_01_a_recomputed_value_outdates_the_stale_one(make: Make, evictable: bool) -> None:
    site = make(evictable=evictable)
    site.set("price", "old", 300)
    with contextlib.ExitStack() as outage:
        found = site.get_or_set(
            "price", lambda: outage.enter_context(failing_writes(site.cache)) or "new", stale_timeout=600
        )
    assert (found, site.get("price")) == ("new", None if evictable else "old")


def test_rule_02_a_late_invalidation_stops_running_computations(site: Site, other: KeyspaceCache) -> None:
    def change_the_price() -> None:
        with failing_writes(site.cache):
            assert not site.invalidate_tags("prices")
        assert site.set("answered", 1)

    other.invalidate_tags("menus")
    assert other.get_or_set("price", lambda: contextvars.Context().run(change_the_price) or "old", tags="prices")
    assert other.get("price") is None


@pytest.mark.parametrize("evictable", [False, True])
def test_rule_03_a_newer_record_is_spared(make: Make, evictable: bool, caplog: pytest.LogCaptureFixture) -> None:
    site, durable = make(evictable=evictable), make(evictable=False, on_error="raise")
    durable.set_many({"a:older": 1, "a:newer": 1, "a:kept": 1})
    with failing_writes(site.cache):
        assert not (site.delete_pattern("a:*er") if evictable else site.remove_bulk(["a:older", "a:newer"]))
    durable.set("a:newer", 2)
    assert site.list_key_values() == {"a:newer": 2, "a:kept": 1}
    assert "a:newer" in caplog.text and "a:older" not in caplog.text


@pytest.mark.parametrize("evictable", [False, True])
def test_rule_03_a_record_that_changes_during_the_delete_is_judged_again(make: Make, evictable: bool) -> None:
    site, writer, values = make(evictable=False), make(evictable=evictable, on_error="raise").cache, ["newer"]

    def write_once() -> None:
        if values:
            writer.set("price", values.pop())

    site.set("price", "old")
    with failing_writes(site.cache):
        site.delete("price")
    with before_writes(site.cache, write_once):
        assert site.get("price") == (None if evictable else "newer")


def test_rule_03_a_write_with_an_unknown_outcome_fails_at_its_start(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_the_answer() -> None:
        monkeypatch.setattr(pending_deletes, "boot_ms", lambda: 6000)
        raise UnknownOutcome("No answer.")

    monkeypatch.setattr(pending_deletes, "boot_ms", lambda: 1000)
    with before_writes(site.cache, lose_the_answer):
        assert not site.delete("price")
    assert site.pending._keys[b":1:price"].at_ms == 1000 + pending_deletes._IN_TRANSIT_MS


def test_rule_04_writes_do_not_add_to_the_backlog(site: Site) -> None:
    site.set_many({"page:1": 1, "shop:1": 1})
    with failing_writes(site.cache):
        site.set("price", "new"), site.invalidate_tags("prices"), site.prune("page:")
    with stalled_sender(site):
        assert site.set("price", "newer") and site.invalidate_tags("menus")
        assert site.prune("page") == site.delete_pattern("s*:1") == 1 and site.clear()
        assert len(site.pending._backlog) == 2
    assert site.set("answered", 1) and not site.pending._backlog


def test_rule_05_a_later_write_stays(site: Site) -> None:
    for write in ONE_OF_EACH_KIND:
        outdate(site, write)
        assert site.set("price", "newer", tags="prices")
        site.pending._send_everything()
        assert site.get("price") == "newer", write


def test_rule_06_locks_and_counters_survive(site: Site) -> None:
    records = {"guard": "theirs", "lock:job": "theirs", "calls": 99}
    site.set_many(records)
    with failing_writes(site.cache):
        site.add("guard", "ours"), site.cas("guard", None, "ours"), site.cas("guard", "theirs", "theirs", 60)
        site.touch("guard"), site.set_expiry("guard", 60), site.remove_expiry("guard")
        for count in (site.incr, site.decr, site.incr_float):
            with pytest.raises(MissingKey):
                count("calls")
        with pytest.raises(LockTimeout):
            site.inside(site.cache.lock("job"))
    assert site.get_many(records) == records


def test_rule_06_only_explicit_deletes_remove_a_non_evictable_record(make: Make) -> None:
    site = make(evictable=False)
    for name, write in (DELETES | CHANGES).items():
        if name == "clear":  # such an alias refuses it
            continue
        site.set("price", "old")
        with failing_writes(site.cache):
            write(site)
        assert site.get("price") == (None if name in DELETES else "old"), name
    with failing_writes(site.cache), pytest.raises(LockTimeout):
        site.inside(site.cache.atomic(), lambda block: block.delete("price"))
    assert site.get("price") == "old"


def test_rule_07_a_caller_wins_nothing(site: Site) -> None:
    site.set("price", "old")
    with pytest.raises(NotANumber):
        site.incr("price")
    with failing_writes(site.cache):
        assert site.add("free", 1) is site.cas("price", "old", "new") is site.replace("price", "new") is False
        assert site.get_or_set("menu", "tea", lock=True) == "tea"
        set_atomically(site)
        with pytest.raises(LockTimeout):
            site.inside(site.cache.lock("job"))


def test_rule_08_an_alias_that_raises_repeats_only_tags(make: Make) -> None:
    site = make(on_error="raise")
    for write in ONE_OF_EACH_KIND:
        with pytest.raises(LockTimeout):
            outdate(site, write)
        site.pending._send_everything()
        assert site.get("price") == (None if write == "tags" else "old"), write
    with failing_writes(site.cache), pytest.raises(LockTimeout):
        site.get_or_set("menu", "tea", lock=True)


@pytest.fixture
def _quick_retries(_no_retries: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_deletes.InvalidatingEngine, "_start_thread", START_THREAD)
    monkeypatch.setattr(pending_deletes, "RETRY_S", 0.005)


@pytest.mark.usefixtures("_quick_retries")
def test_rule_09_a_thread_sends_the_backlog(site: Site, other: KeyspaceCache) -> None:
    outdate(site, "set")
    await_condition(lambda: other.get("price") is None)


@pytest.mark.usefixtures("_quick_retries")
def test_rule_09_a_thread_releases_an_abandoned_lock(make: Make, caplog: pytest.LogCaptureFixture) -> None:
    site = make(on_error="raise")
    with contextlib.ExitStack() as outage, pytest.raises(ZeroDivisionError):
        site.inside(
            site.cache.lock("job", 3600), lambda lock: outage.enter_context(failing_writes(site.cache)) or 1 / 0
        )
    assert "could not release a lock" in caplog.text and "were empty" not in caplog.text
    await_condition(lambda: not site.has_key("lock:job"))


@pytest.mark.parametrize(("evictable", "left"), [(True, []), (False, ["d", "e", "f"])])
def test_rule_10_the_backlog_is_bounded(
    make: Make, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, evictable: bool, left: list[str]
) -> None:
    monkeypatch.setattr(pending_deletes, "DELETES_MAX", 3)
    site = make(evictable=evictable)
    site.set_many(dict.fromkeys("abcdef", "old"))
    with failing_writes(site.cache):
        site.delete_many("abcde")
    assert "More than 3 invalidations" in caplog.text
    assert len(site.pending._backlog) == (1 if evictable else 3), "or each further key would clear again"
    assert site.keys() == left


@pytest.fixture
def waits_s(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[float]]:
    """The bypass's clock, which advances by what a test appends. The test also sends the probes."""
    found: list[float] = []
    monkeypatch.setattr(bypass, "steady_s", lambda: 1000 + sum(found))
    monkeypatch.setattr(bypass, "GRACE_S", 0)
    monkeypatch.setattr(bypass.BypassEngine, "_start_prober", lambda engine: True)
    monkeypatch.setattr(LagMonitor, "blames_store", lambda monitor, took_s: took_s > 0)
    monkeypatch.setattr(serving, "_unfollowed_request", None)
    yield found
    running_requests._finish()


def test_rule_11_a_process_waits_once(site: Site, waits_s: list[float]) -> None:
    site.set_many({"menu": "tea", "price": "old"})
    with before_writes(site.cache, lambda: waits_s.append(TIMEOUT_S) or time_out()):
        assert not any(site.add("first", 1) or site.set("price", "new") for _ in range(2))
        assert (site.get("menu"), site.get("price"), len(waits_s)) == ("tea", None, 1)
        with pytest.raises(LockTimeout, match=r"^The writer"):
            site.inside(site.cache.lock("job"))
    assert not site.set("k", 1)
    with bypass.never_bypassed():
        site.pending._bypass._probe()
    assert site.set("k", 1) and site.get("price") is None


def test_rule_12_only_a_request_that_has_waited_long_starts_a_bypass(site: Site, waits_s: list[float]) -> None:
    with before_writes(site.cache, lambda: waits_s.append(TIMEOUT_S / 2)):
        assert all(site.set("command", 1) for _ in range(5))
        for _ in range(5):
            running_requests._start()
            assert site.incr("visits", default=0)
        assert site.set("k", 1) and not site.set("k", 2) and site.get("visits") == 5
    waits_s.append(3 * TIMEOUT_S)
    assert site.set("k", 3)


def test_rule_12_overlapping_waits_count_once() -> None:
    request = running_requests.RunningRequest()
    for began_s, ended_s in [(10, 12), (10, 12), (11, 13), (20, 21)]:
        request.note_wait(began_s, ended_s)
    assert request.waited_s == 4


def test_rule_13_lost_invalidations_are_logged(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    with failing_writes(site.cache):
        site.delete("session"), site.set_many({"a": 1, "b": 2})
    pending_deletes._before_exit()
    assert "failed deletes: 1, keys of failed writes: 2" in caplog.text
