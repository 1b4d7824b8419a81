"""Which records are marked, what grants say, and how long writes wait."""

from typing import Any

import pytest

from django_keyspace.node.leases import grantor, jobs, marks, popularity
from django_keyspace.node.leases.popularity import FIRST_READS, LATER_READS, UNCHANGED_MS
from django_keyspace.node.log.write_queue import Proposal
from django_keyspace.operations import OPERATIONS, UNCHANGED
from django_keyspace.operations.collections import collection_call
from django_keyspace.operations.leases import WAIT_MS
from django_keyspace.store.records.record import FINGERPRINT_BYTES, Flag, ValueType
from django_keyspace.store.records.tag_records import CHECK_TAGS, LOG_KEY, UNCOUNTED_KEY
from django_keyspace.store.writes.changed_keys import changes_of
from tests.node.leases.bench import DATABASE, EVICTABLE, Bench, put, question, record

VALUE = (1, EVICTABLE, b"new")
ONCE = ("once", b"s" * 16, 1, 1, False)


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_rule_1_a_record_is_marked_after_some_reads(bench: Bench) -> None:
    assert [bench.is_handed_out(b"k") for _ in range(FIRST_READS + 1)] == [False] * (FIRST_READS - 1) + [True, True]


def test_rule_1_get_many_names_its_marked_records_by_index(bench: Bench) -> None:
    bench.mark(b"a", b"c")
    read = ("get_many", DATABASE, (b"missing", b"a", b"b", b"c"))
    *_, log_ms, marked_indexes = bench.grantor.after_read(question(), read, [None, record(), record(), record()])
    assert (log_ms, marked_indexes) == (bench.log_time_ms(), [1, 3])


@pytest.mark.parametrize(
    ("key", "found"),
    [
        (b"missing", None),
        (b"durable", record(flags=0)),
        (b"lock", record(flags=EVICTABLE | Flag.LEASE)),
        (b"placeholder", record(flags=EVICTABLE | Flag.LEASE, kind=ValueType.PLACEHOLDER)),
        (b"collection", record(kind=ValueType.HASH)),
        (LOG_KEY, record()),
    ],
    ids=["missing", "durable", "lock", "placeholder", "collection", "log of tags"],
)
def test_rule_1_only_cached_values_are_marked(bench: Bench, key: bytes, found: bytes | None) -> None:
    bench.mark(b"other")
    assert not bench.is_handed_out(key, found, 2 * LATER_READS)
    assert bench.wait_ms(put(key)) == 0


@pytest.mark.parametrize("reads_before", [1, FIRST_READS])
def test_rule_1_a_rewritten_key_needs_more_reads_and_some_time(bench: Bench, reads_before: int) -> None:
    for key in (b"quick", b"rare"):
        bench.is_handed_out(key, reads=reads_before)
        bench.wait_ms(put(key))
    assert not bench.is_handed_out(b"quick", reads=10 * LATER_READS)
    bench.run(UNCHANGED_MS)
    assert bench.is_handed_out(b"quick")
    assert not bench.is_handed_out(b"rare", reads=LATER_READS - 1)
    assert bench.is_handed_out(b"rare")


def test_rule_1_a_busy_counter_waits_once(bench: Bench) -> None:
    waits_ms = []
    for _ in range(50):
        bench.is_handed_out(b"visits", reads=100)
        waits_ms.append(bench.wait_ms(("incr", DATABASE, b"visits", 1, None, None, EVICTABLE)))
        bench.run(200)
    assert [wait_ms > 0 for wait_ms in waits_ms] == [True] + [False] * 49


def test_rule_2_a_mark_is_not_handed_out_before_earlier_writes_have_finished(bench: Bench) -> None:
    bench.propose(put(b"k"))
    assert not bench.is_handed_out(b"k", reads=2 * FIRST_READS)
    bench.finish_writes()
    bench.propose(put(b"later"))
    assert bench.is_handed_out(b"k"), "a later write knows of the mark"


def test_rule_2_a_record_that_has_become_durable_meanwhile_is_not_handed_out(bench: Bench) -> None:
    bench.propose(put(b"k"))
    bench.is_handed_out(b"k", reads=FIRST_READS)
    bench.finish_writes()
    assert not bench.is_handed_out(b"k", record(flags=0))
    assert not bench.grantor.may_be_copied(DATABASE, b"k")


def test_rule_3_a_grant_lists_the_keys_revoked_since_the_clients_position(bench: Bench) -> None:
    bench.mark(b"a", b"b", b"c")
    epoch, start, revoked_keys, _, _ = bench.renew()
    assert revoked_keys is None
    bench.wait_ms(put(b"a"))
    _, position, revoked_keys, _, _ = bench.renew(epoch, start)
    assert list(revoked_keys) == [b"a"]
    bench.wait_ms(put(b"b"), writer=2)
    assert list(bench.renew(epoch, position)[2]) == [b"b"]
    assert list(bench.renew(epoch, start)[2]) == [b"a", b"b"]
    assert bench.renew(epoch + 1, position)[2] is None
    assert bench.renew(epoch, position + 5)[2] is None


def test_rule_3_a_client_without_copies_gets_no_lease_and_delays_no_write(bench: Bench) -> None:
    bench.mark(b"k")
    bench.run(WAIT_MS + 1)
    assert bench.read(b"missing", None) is bench.read(b"unpopular") is None
    assert bench.wait_ms(put(b"k")) == 0


CHANGES = {
    "set": put(b"hot"),
    "set in a session": (*ONCE, put(b"hot"), None),
    "set_many": ("set_many", DATABASE, ((b"other", VALUE), (b"hot", VALUE)), None),
    "delete_many": ("delete_many", DATABASE, (b"other", b"hot")),
    "touch": ("touch", DATABASE, b"hot", 0),
    "cas": ("cas", DATABASE, ("present", b"hot"), None, None),
    "rename from": ("rename", DATABASE, b"hot", b"other"),
    "rename to": ("rename", DATABASE, b"other", b"hot"),
    "set_expiry": ("set_expiry", DATABASE, b"hot", 5),
    "a union that replaces it": collection_call(DATABASE, "sunionstore", (b"hot", b"other")),
    "prune": ("prune", DATABASE, b"ho"),
    "clear": ("clear", DATABASE, False),
    "clear_expiries": ("clear_expiries", DATABASE),
    "a cull that is no eviction": ("atomic", (), (("cull", DATABASE, (b"other",), 1, 0),)),
    "nested blocks": ("batch", (put(b"other"), ("atomic", (), (put(b"hot"),)))),
}


@pytest.mark.parametrize("change", CHANGES)
def test_rule_4_a_write_waits_until_the_last_lease_has_ended(bench: Bench, change: str) -> None:
    bench.mark(b"hot")
    bench.run(5)
    epoch, position, _, _, _ = bench.renew()
    bench.run(4)
    assert WAIT_MS < 4 + bench.wait_ms(CHANGES[change]) <= WAIT_MS + 1
    assert list(bench.renew(epoch, position)[2]) == [b"hot"]


@pytest.mark.parametrize(
    "call",
    [
        put(b"other"),
        put(b"hot", DATABASE + 1),
        ("prune", DATABASE, b"hotter"),
        ("clear", DATABASE + 1, True),
        ("atomic", ((DATABASE, ("present", b"hot")),), (("get", DATABASE, b"hot"), put(b"other"))),
        ("batch", (("cull", DATABASE, (b"other",), 100, 0), put(b"other"))),
    ],
    ids=["key", "database", "prefix", "cleared database", "only read", "eviction"],
)
def test_rule_4_a_write_of_other_records_revokes_nothing(bench: Bench, call: Any) -> None:
    bench.mark(b"hot")
    assert bench.wait_ms(call) == 0
    assert bench.is_handed_out(b"hot")


def test_rule_4_every_write_that_changes_records_says_which() -> None:
    silent = {name for name, row in OPERATIONS.items() if row.writes and row.changed_keys == "none"}
    assert silent == {"batch", "atomic", "once", "expire_sessions", "sweep", "free_leftovers", "forget"}
    assert changes_of(("sweep", 10)) == []


def test_rule_4_later_grants_do_not_prolong_the_wait(bench: Bench) -> None:
    bench.mark(b"k")
    bench.propose(put(b"k"))
    for _ in range(WAIT_MS + 1):
        bench.renew()
        bench.run(1)
    assert len(bench.logged) == 1


def test_rule_4_an_expired_record_needs_no_wait_and_is_soon_marked_again(bench: Bench) -> None:
    bench.mark(b"k", found=record(deadline_ms=bench.log_time_ms() + 100))
    bench.run(100)
    bench.renew()
    assert bench.wait_ms(put(b"k")) == 0
    bench.mark(b"k")


def test_rule_4_an_exclusive_write_waits_too(bench: Bench) -> None:
    bench.mark(b"k")
    bench.queue.put_exclusive(Proposal([put(b"k")], 100, lambda results: None), bench.log)
    bench.run(WAIT_MS)
    assert bench.logged == []
    bench.run(1)
    assert len(bench.logged) == 1


@pytest.mark.parametrize("second", [put(b"k"), ("prune", DATABASE, b"")], ids=["key", "range"])
def test_rule_5_a_second_writer_waits_too(bench: Bench, second: Any) -> None:
    bench.mark(b"k")
    first_ready_ms = bench.grantor.revoke([put(b"k")], 1)
    bench.run(3)
    assert bench.grantor.revoke([second], 2) == first_ready_ms > bench.now_ms
    bench.run(WAIT_MS)
    assert bench.grantor.revoke([second], 2) == 0


def test_rule_6_a_waiting_write_keeps_its_place_on_its_connection_and_keys(bench: Bench) -> None:
    bench.mark(b"hot")
    waiting = ("set_many", DATABASE, ((b"hot", VALUE), (b"shared", VALUE)), None)
    calls = [(waiting, 1), (put(b"own"), 1), (put(b"shared"), 2), (put(b"own"), 3), (put(b"unrelated"), 4)]
    for call, writer in calls:
        bench.propose(call, writer)
    assert [call for call, _ in bench.logged] == [put(b"unrelated")]
    assert (bench.queue.calls, bench.queue.in_flight_bytes) == (5, 100)
    bench.run(WAIT_MS + 1)
    assert [call for call, _ in bench.logged[1:]] == [call for call, _ in calls[:4]]
    assert bench.wait_ms(put(b"shared"), 1) == 0


OWNED = ("value", b"lock", int(ValueType.TEXT), b"owner")
CLAIM = ("set", DATABASE, b"lock", (int(ValueType.TEXT), int(Flag.LEASE), b"owner"), 30_000, "always")
UNCOUNTED_READ = ("get_many", DATABASE, (UNCOUNTED_KEY,))


@pytest.mark.parametrize(
    ("call", "passes"),
    [
        (("atomic", ((DATABASE, ("absent", b"lock")),), (CLAIM, UNCOUNTED_READ)), True),
        (("atomic", ((DATABASE, OWNED),), (("touch", DATABASE, b"lock", 30_000),)), True),
        ((*ONCE, ("cas", DATABASE, OWNED, None, None), None), True),
        (("atomic", ((DATABASE, ("absent", b"lock")),), (put(b"lock"),)), False),
        (("atomic", ((DATABASE, ("absent", b"lock")),), (CLAIM, put(b"shared"))), False),
        (("cas", DATABASE, OWNED, VALUE, None), False),
    ],
)
def test_rule_6_only_a_lock_passes_the_waiting_writes_of_its_connection(bench: Bench, call: Any, passes: bool) -> None:
    bench.mark(b"hot")
    bench.propose(("batch", (put(b"hot"), put(b"shared"), UNCOUNTED_READ)))
    bench.propose(call)
    assert [call for call, _ in bench.logged] == [call] * passes


def test_rule_6_deletions_of_ranges_keep_their_place_too(bench: Bench) -> None:
    bench.mark(b"a:hot")
    calls = [("prune", DATABASE, b"a:"), put(b"a:new"), ("prune", DATABASE, b"a:n")]
    for writer, call in enumerate([*calls, put(b"b:new")]):
        bench.propose(call, writer)
    bench.run(WAIT_MS + 1)
    assert [call for call, _ in bench.logged] == [put(b"b:new"), *calls]


def test_rule_7_eviction_spares_a_record_until_its_last_lease_has_ended(bench: Bench) -> None:
    bench.mark(b"k")
    assert bench.grantor.may_be_copied(DATABASE, b"k")
    assert not bench.grantor.may_be_copied(DATABASE + 1, b"k")
    bench.propose(put(b"k"))
    assert bench.grantor.may_be_copied(DATABASE, b"k")
    bench.run(WAIT_MS + 1)
    bench.wait_ms(put(b"other"))
    assert not bench.grantor.may_be_copied(DATABASE, b"k")


def test_rule_7_a_store_that_needs_room_gets_the_marked_records_after_their_leases(bench: Bench) -> None:
    bench.mark(b"k")
    bench.grantor.ask_for_room()
    bench.propose(put(b"order", DATABASE + 1))
    assert not bench.logged and bench.grantor.may_be_copied(DATABASE, b"k")
    bench.run(WAIT_MS + 1)
    assert bench.logged and not bench.grantor.may_be_copied(DATABASE, b"k")
    bench.finish_writes()
    assert not bench.is_handed_out(b"k", reads=2 * FIRST_READS)
    assert bench.wait_ms(put(b"order", DATABASE + 1)) == 0


def test_rule_8_marks_are_bounded_in_number_and_size(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grantor, "MARKS_MAX", 3)
    bench.limit_bytes = 8_000
    bench.mark(b"large", found=record(bytes(600)))
    assert not bench.is_handed_out(b"second", record(bytes(600)), FIRST_READS)
    bench.mark(b"a", b"b")
    assert not bench.is_handed_out(b"c", reads=FIRST_READS)
    bench.wait_ms(put(b"large"))
    bench.mark(b"third", found=record(bytes(600)))


def test_rule_8_marks_leave_room_for_a_cull(bench: Bench) -> None:
    keys = [b"%d" % number for number in range(5)]
    bench.mark(*keys)
    culling = ("batch", (("cull", DATABASE, (b"new",), 2 * grantor.ENTRIES_PARTS, 3), put(b"new")))
    assert bench.wait_ms(culling) == 0
    assert [bench.is_handed_out(key, reads=FIRST_READS) for key in keys] == [True, True, False, False, False]
    assert bench.wait_ms(put(keys[-1])) > 0, "a lease from before the revocation still covers it"


def test_rule_8_an_unused_mark_is_revoked_and_not_just_forgotten(bench: Bench) -> None:
    bench.mark(b"idle", b"from memory")
    epoch, position, _, _, _ = bench.renew()
    for _ in range(2):
        bench.now_ms += grantor.AGING_MS - 1
        bench.grantor.note_uses(DATABASE, [b"from memory"])
        bench.renew()
        bench.run(1)
        revoked_keys = bench.renew(epoch, position)[2]
    assert list(revoked_keys) == [b"idle"]
    assert bench.wait_ms(put(b"idle")) > 0, "a lease from before the revocation still covers it"
    assert bench.is_handed_out(b"from memory")


def test_rule_8_a_client_that_is_too_far_behind_drops_everything(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(marks, "REVOKED_KEPT", 2)
    bench.mark(b"a", b"b", b"c", b"d", b"e")
    epoch, position, _, _, _ = bench.renew()
    bench.wait_ms(("clear", DATABASE, False))
    assert bench.renew(epoch, position)[2] is None
    assert list(bench.renew(epoch, position + 3)[2]) == [b"d", b"e"]


def test_rule_8_counts_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(popularity, "KEYS_MAX", 10)
    counts = popularity.Popularity()
    for number in range(100):
        counts.count_read(b"read %d" % number, 0)
        counts.count_write(b"written %d" % number, 0, was_marked=True)
    assert len(counts._reads) <= 10 >= len(counts._rewritten_ms)
    counts.age(popularity.FORGET_MS)
    assert not counts._reads and not counts._rewritten_ms


def test_rule_9_a_job_waits_only_at_its_start(bench: Bench) -> None:
    keys = [b"%d" % number for number in range(100)]
    bench.mark(*keys, b"other")
    waits = 0
    for key in keys:
        bench.renew()
        waits += bench.wait_ms(put(key)) > 0
        bench.wait_ms(put(b"unread"))
        bench.run(5)
    assert waits == jobs.SERIES_MIN
    assert bench.renew() is None
    bench.run(jobs.GAP_MS)
    assert bench.is_handed_out(b"other")


def test_rule_9_a_busy_web_worker_is_no_job(bench: Bench) -> None:
    keys = [b"%d" % number for number in range(20)]
    bench.mark(*keys)
    for key in keys:
        bench.wait_ms(put(key))
        for _ in range(jobs.GAP_WRITES + 1):
            bench.wait_ms(put(b"visits"))
        assert bench.renew() is not None


def test_rule_10_a_new_epoch_has_no_marks_and_its_first_writes_wait(bench: Bench) -> None:
    bench.mark(b"k")
    epoch, position, _, _, _ = bench.renew()
    bench.grantor.begin_epoch()
    assert not bench.is_handed_out(b"k")
    assert bench.renew(epoch, position)[2] is None
    assert bench.wait_ms(put(b"any")) > WAIT_MS
    assert bench.wait_ms(put(b"any")) == 0


@pytest.mark.parametrize("check", [b"", CHECK_TAGS])
def test_an_unchanged_record_is_marked_only_for_a_client_with_exactly_that_record(bench: Bench, check: bytes) -> None:
    large = record(bytes(100))
    touched = record(bytes(100), deadline_ms=2**50)
    current, outdated = (("get", DATABASE, b"k", check + held[:FINGERPRINT_BYTES]) for held in (large, touched))
    for _ in range(FIRST_READS):
        assert bench.grantor.before_read(current) == current
        assert bench.grantor.after_read(question(), current, UNCHANGED) is None
    assert bench.grantor.before_read(current) == current[:3], "the node needs the record's size once"
    assert bench.is_handed_out(b"k", large)
    assert bench.grantor.before_read(current) == current
    assert bench.grantor.after_read(question(), current, UNCHANGED)[4] == [0]
    assert bench.grantor.before_read(outdated) == outdated[:3]
    assert bench.grantor.after_read(question(), outdated, UNCHANGED) is None


def test_a_read_of_another_database_marks_nothing(bench: Bench) -> None:
    for _ in range(LATER_READS):
        assert bench.grantor.after_read(question(), ("get", DATABASE + 1, b"k"), record()) is None
        assert bench.grantor.after_read(question(), ("get_many", DATABASE + 1, (b"k",)), [record()]) is None
