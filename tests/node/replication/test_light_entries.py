"""Early answers on the leader: what it drafts, what reads see meanwhile, and what ends the draft."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from django_keyspace.exceptions import LeadershipLost, SessionExpired, TooStale
from django_keyspace.management.commands.keyspace_status import early_answer_lines
from django_keyspace.node.replication.holding import IDLE_MS
from django_keyspace.node.server.monitoring.metrics import GAUGES, Metrics
from django_keyspace.node.state.entries import ENTRY_VERSION, version_of_entry
from django_keyspace.node.state.mark import MARK_FILE
from django_keyspace.operations import MODELS_BASE, Call
from django_keyspace.operations.early_answers import EarlyCall, marked_if_light, may_read_any
from django_keyspace.operations.leases import WAIT_MS
from django_keyspace.protocol.frames import LEASE_EXTRA
from django_keyspace.store.writes import apply
from django_keyspace.tools.cluster.diagnosis import Answer, Answers
from tests.node.replicas import TICK_MS, Cluster, Node, entries_of, once, payload, put, session_of
from tests.store.helpers import EVICTABLE

INCR = ("incr", 0, b"visits", 1, 0, None, EVICTABLE)
GET = ("get", 0, b"page")
LIST = ("list", 0, b"page", b"", False, True, 10, False)


def cache(key: bytes, value: bytes = b"v", expire: Any = None) -> Call:
    return put(key, value, expire, kept=False)


def announce_versions(cluster: Cluster) -> None:
    for node in cluster:
        node.entry_versions |= {other.id: ENTRY_VERSION for other in cluster}


class Site:
    """A client that asks for early answers, and a cluster that is ready to give them. A tick has just begun."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.leader: Node = cluster.start()
        announce_versions(cluster)
        self.session = session_of(self.leader.runtime.log_time_ms())
        self.sequence = 0
        for _ in range(6):
            self.write(cache(b"warm"))
            cluster.run(TICK_MS)
        self.write(cache(b"warm"))
        assert self.draft.is_ahead
        cluster.until(lambda: not self.draft.entries)

    @property
    def draft(self) -> Any:
        return self.leader.runtime.light_entries.draft

    def numbered(self, call: Call) -> Call:
        self.sequence += 1
        return once(self.session, self.sequence, call)

    def propose(self, call: Call) -> list[Any]:
        return self.leader.propose(marked_if_light(self.numbered(call)))

    def write(self, call: Call) -> Any:
        results = self.propose(call)
        self.cluster.until(lambda: bool(results))
        return results[0]

    def view(self, call: Call | None, level: str = "safe", min_index: int = 0, staleness_ms: int | None = None) -> Any:
        views: list[Any] = []
        self.leader.runtime.read(level, views.append, min_index, staleness_ms, call)
        self.cluster.until(lambda: bool(views), TICK_MS / 2)
        return views[0]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    cluster = Cluster(tmp_path, answers_early=True)
    yield Site(cluster)
    cluster.close()


@pytest.mark.parametrize(
    ("call", "is_marked"),
    [
        (INCR, True),
        (("set_many", 0, [], None), True),
        (("batch", [("append", 0, b"log", (1, EVICTABLE, b"x"), None), ("delete_many", 0, [b"tag"])]), True),
        (("batch", [INCR, ("prune", 0, b"page")]), False),
        (("batch", [INCR] * 200), False),
        (("incr", MODELS_BASE, b"s", 1, 0, None, 0), False),
        (("atomic", [], [INCR]), False),
        (("set_expiry", 0, b"page", 5), False),
    ],
    ids=lambda value: repr(value)[:40],
)
def test_which_writes_get_a_trial(call: Call, is_marked: bool) -> None:
    assert (type(marked_if_light(once(b"session", 1, call))) is EarlyCall) is is_marked
    assert type(marked_if_light(call)) is tuple, "a write without a session"


@pytest.mark.parametrize(
    ("read", "may_read"),
    [
        (LIST, True),
        (("count", 1, b"", b"", False, True, 0), False),
        (("at", "safe", 0, None, ("batch", [("get", 1, b"k"), LIST])), True),
        (("scan", MODELS_BASE, b"prefix"), False),
        (("in_state", b"name", True, ("scan", MODELS_BASE, b"prefix")), True),
        (("in_state", b"name", True, ("scan", MODELS_BASE + 1, b"prefix")), False),
        (("status",), True),
        (("revisions_at", [5]), True),
    ],
    ids=lambda value: repr(value)[:40],
)
def test_which_reads_depend_on_a_database(read: Call, may_read: bool) -> None:
    assert may_read_any({0}, read) is may_read


def test_writes_are_answered_before_any_store_has_them(site: Site) -> None:
    applied_index = site.leader.machine.applied_index
    assert [site.write(INCR) for _ in range(5)] == [1, 2, 3, 4, 5]
    assert [node.here(b"visits") for node in site.cluster] == [None] * 3
    assert site.leader.runtime.reads.answered_index == applied_index + 5
    site.cluster.until(lambda: all(node.here(b"visits") == b"5" for node in site.cluster))
    site.cluster.settle()
    assert {version_of_entry(entry) for entry in entries_of(site.leader)[-5:]} == {5}, "a downgrade is still possible"


def test_concurrent_writes_share_a_light_entry(site: Site) -> None:
    results = [site.propose(INCR) for _ in range(4)]
    site.cluster.until(lambda: all(results))
    assert results == [[1], [2], [3], [4]]
    assert [len(entry.results) for entry in site.draft.entries] == [1, 3]


def test_a_write_that_has_not_asked_waits_for_its_commit(site: Site) -> None:
    site.leader.write(site.numbered(cache(b"page")))
    assert site.leader.here(b"page") == b"v"


@pytest.mark.parametrize("is_size_known", [True, False], ids=["by its request", "by its entry"])
def test_a_write_that_is_too_large_for_a_light_entry_waits_for_its_commit(site: Site, is_size_known: bool) -> None:
    site.leader.runtime.offers.entry_bytes_max = 500
    value = b"x" * 600
    call = marked_if_light(site.numbered(cache(b"page", value)))
    results = site.leader.propose(call, size_bytes=len(value) if is_size_known else 100)
    site.cluster.until(lambda: bool(results))
    assert site.leader.here(b"page") == value


def test_rule_65_a_durable_record_makes_a_write_wait_for_its_commit(site: Site) -> None:
    site.leader.write(put(b"page", b"durable"))
    site.write(cache(b"page", b"cached"))
    assert site.leader.here(b"page") == b"cached"


def test_rule_66_a_write_waits_until_the_ordinary_entry_before_it_is_applied(site: Site) -> None:
    site.write(INCR)
    cleared = site.leader.propose(("clear", 0, False))
    site.cluster.run(0.5)
    assert site.write(INCR) == 1 and cleared
    assert site.leader.here(b"visits") is None, "it was answered early all the same"


def test_rule_67_a_read_by_key_sees_the_answered_writes_only(site: Site) -> None:
    site.write(cache(b"page", b"answered"))
    index = site.leader.runtime.reads.answered_index
    view = site.view(GET)
    site.propose(cache(b"page", b"unanswered"))
    assert len(site.draft.entries) == 2
    provisional, _ = site.leader.runtime.reads.provisional(GET)
    for record, seen_index, _, _ in (provisional, view.answer(GET)):
        assert (payload(record), seen_index) == (b"answered", index)
    assert site.leader.here(b"page") is None


def test_rule_67_a_read_that_runs_late_sees_the_writes_that_were_answered_meanwhile(site: Site) -> None:
    site.leader.write(cache(b"page", b"old"))
    view = site.view(GET)
    site.write(cache(b"page", b"new"))
    assert payload(view.read(*GET)) == b"new"


def test_rule_67_a_lease_is_never_granted_on_a_replaced_value(site: Site) -> None:
    site.leader.write(cache(b"page", b"old"))
    site.write(cache(b"page", b"new"))
    runtime = site.leader.runtime
    copies = []
    for _ in range(50):
        (record, *_), _ = runtime.reads.provisional(GET)
        grant = runtime.grantor.after_read((LEASE_EXTRA, 0, 0, 0, True, None), GET, record)
        copies += [payload(record)] * len(grant[-1])
    assert set(copies) == {b"new"}
    began_ms = site.cluster.now_ms
    site.write(cache(b"page", b"newer"))
    assert site.cluster.now_ms - began_ms >= WAIT_MS


@pytest.mark.parametrize("call", [LIST, None], ids=["listing", "script"])
def test_rule_67_other_reads_wait_until_the_answered_writes_are_applied(site: Site, call: Call | None) -> None:
    for node in site.cluster:
        node.write_us = 10_000  # so that the read's round ends first
    site.write(cache(b"page"))
    assert site.view(call).read(*LIST) == ([b"page"], False)


def test_rule_67_a_read_of_another_database_does_not_wait(site: Site) -> None:
    site.write(cache(b"page"))
    count = ("count", 1, b"", b"", False, True, 0)
    _, index, _, _ = site.view(count).answer(count)
    assert index == site.draft.answered_index > site.leader.machine.applied_index


def test_rule_67_a_record_that_a_write_has_found_expired_stays_so(site: Site) -> None:
    site.write(cache(b"page", expire=10))
    view = site.view(GET)
    site.cluster.run(12)
    assert site.write(("touch", 0, b"page", None)) is False
    assert view.read(*GET) is None


def test_the_leaders_store_is_as_old_as_its_first_answered_entry(site: Site) -> None:
    site.write(cache(b"page"))
    site.cluster.run(5)
    dirty = site.view(GET, "dirty")
    assert dirty.read(*GET) is None and dirty.age_ms >= 5
    assert payload(site.view(GET, "dirty", staleness_ms=1).read(*GET)) == b"v"


def test_a_session_read_on_the_leader_waits_for_no_tick(site: Site) -> None:
    site.write(cache(b"page"))
    site.view(GET, "session", site.draft.answered_index)
    assert site.leader.here(b"page") == b"v", "a backup relies on that"


def test_a_session_read_on_a_follower_waits_for_no_tick(site: Site) -> None:
    site.write(cache(b"page"))
    follower = site.cluster.followers()[0]
    views = follower.ask("session", site.draft.answered_index)
    site.cluster.until(lambda: bool(views), TICK_MS / 2)
    assert payload(views[0].read(*GET)) == b"v"


def test_a_hold_waits_for_no_tick(site: Site) -> None:
    site.write(cache(b"page"))
    seen: list[Any] = []
    site.leader.runtime.hold(lambda error: seen.append(error or site.leader.here(b"page")))
    site.cluster.until(lambda: bool(seen), TICK_MS / 2)
    assert seen == [b"v"]


def test_a_cull_counts_the_answered_writes(site: Site) -> None:
    site.write(cache(b"page"))
    site.leader.write(("batch", [("cull", 0, [b"third"], 2, 2), cache(b"third")]))
    assert site.leader.machine.read(0, "status")["records"] == 2


def test_rule_69_another_result_stops_the_leader(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    assert site.write(INCR) == 1
    monkeypatch.setitem(apply.WRITES, "incr", lambda *arguments: 7)
    site.cluster.until(lambda: not site.leader.is_up, 3 * TICK_MS)
    assert "differ from those of its draft" in site.leader.reason


def test_a_deposed_leader_drops_its_draft(site: Site) -> None:
    site.write(cache(b"page", b"answered"))
    view = site.view(GET)
    site.cluster.cut(site.leader.name)
    unanswered = site.propose(cache(b"page", b"lost"))
    successor = site.cluster.leader(site.leader)
    site.cluster.until(lambda: not site.leader.leads)
    assert isinstance(unanswered[0], LeadershipLost)
    assert successor.get(b"page") == b"answered"
    with pytest.raises(TooStale):
        view.read(*GET)
    site.cluster.cut()
    site.cluster.settle()
    assert site.leader.is_up and not site.draft.entries


def test_rule_80_a_power_cut_empties_the_cache_and_stops_a_delayed_write(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    site.leader.write(put(b"order", b"paid"), cache(b"page", b"old"))
    site.write(cache(b"page", b"lost"))
    delayed_copy = once(site.session, site.sequence, cache(b"page", b"lost"))
    for node in site.cluster:
        node.end(power_cut=True)
    for node in site.cluster:
        node.start()
    announce_versions(site.cluster)
    leader = site.cluster.leader()
    assert (leader.get(b"page"), leader.get(b"order")) == (None, b"paid")
    (refusal,) = leader.write(delayed_copy)
    assert isinstance(refusal, SessionExpired)
    site.cluster.settle()
    assert caplog.text.count("The cache was emptied") == 3
    assert {node.runtime.describe((), {})["cache_emptied"] for node in site.cluster} == {1}
    assert version_of_entry(entries_of(leader)[-1]) == 6, "an older release would not know the closed session"


def test_operators_learn_of_an_emptied_cache(site: Site) -> None:
    site.write(cache(b"page"))
    for node in site.cluster:
        node.end(power_cut=True)
    for node in site.cluster:
        node.start()
    announce_versions(site.cluster)
    leader = site.cluster.leader()
    site.cluster.run(2_000)
    status: Any = leader.runtime.describe((), {})
    metrics = Metrics().text(dict.fromkeys(GAUGES, 0), {}, {}, status)
    assert "keyspace_cluster_cache_emptied_total 1\n" in metrics
    assert f"keyspace_cluster_cache_emptied_timestamp_seconds {status['cache_emptied_ms'] / 1000}\n" in metrics
    assert 2_000 <= status["log_ms"] - status["cache_emptied_ms"] < 30_000, "the alert compares these two"
    _, sentence = early_answer_lines(Answers([Answer(mock.Mock(), status)]))
    assert sentence.startswith("A power cut last emptied the cache ")


def test_the_status_says_why_there_are_no_early_answers(site: Site) -> None:
    status = site.leader.runtime.describe((), {})
    assert (status["answers_early"], status["no_early_answers"], status["cache_emptied"]) == (True, None, 0)
    assert status["early_answers"] > 0
    follower = site.cluster.followers()[0]
    follower.end()
    site.cluster.run(20 * TICK_MS)
    status = site.leader.runtime.describe((), {})
    assert not status["answers_early"] and follower.name in str(status["no_early_answers"])


def test_a_quiet_sites_writes_make_no_marks(site: Site) -> None:
    def is_marked_after(count: int) -> list[bool]:
        site.cluster.run(2 * IDLE_MS)
        for _ in range(count):
            site.write(INCR)
        site.cluster.run(TICK_MS)
        return [node.disk.has(MARK_FILE) for node in site.cluster]

    for count in (1, 1, 3):
        assert is_marked_after(count) == [False] * 3
    assert is_marked_after(4) == [True] * 3
