"""The client's rules of read leases, which ``docs/internals/read-leases.md`` numbers, and the memory of its copies."""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from django_keyspace.client import copies as copies_module
from django_keyspace.client.copies import Copies
from django_keyspace.client.copy_memory import CopyMemory
from django_keyspace.operations.leases import LEASE_MS, WAIT_MS
from django_keyspace.store.records.tag_records import Current
from tests.backend.lines import Interrupted, at_line, interrupt
from tests.node.leases.bench import record

MS = 1_000_000
EPOCH = 77
LOG_MS = 5_000
OLD, NEW = record(b"old"), record(b"new")


class Holder:
    """Copies on clocks that the test moves."""

    def __init__(self, max_bytes: int = 2**20) -> None:
        self.boot_ns = 3_000 * MS
        self.wall_ns = 900_000 * MS
        self.memory = CopyMemory(max_bytes)
        self.copies = Copies(3, self.memory, lambda: self.boot_ns, lambda: self.wall_ns)
        self.grant(revoked=None)

    def run(self, duration_ms: float) -> None:
        self.boot_ns += int(duration_ms * MS)
        self.wall_ns += int(duration_ms * MS)

    def grant(
        self,
        marked: dict[bytes, bytes] | None = None,
        *,
        revoked: Sequence[bytes] | None = (),
        position: int = 0,
        epoch: int = EPOCH,
        asked: Any = None,
    ) -> None:
        marked = marked or {}
        grant = epoch, position, revoked, LOG_MS, range(len(marked))
        self.copies.apply(asked or self.ask(), grant, list(marked), list(marked.values()))

    def ask(self) -> Any:
        _, asked = self.copies.ask()
        return asked

    def read(self, key: bytes) -> bytes | None:
        """Read in both ways, which must agree."""
        found = self.copies.get(key)
        assert self.copies.get_many([key]) == (found and [found])
        return found


@pytest.fixture
def holder() -> Holder:
    return Holder()


def test_rule_15_a_lease_counts_from_before_its_call(holder: Holder) -> None:
    asked = holder.ask()
    holder.run(LEASE_MS - 1)
    holder.grant({b"k": OLD}, asked=asked)
    assert holder.read(b"k") == OLD
    holder.run(1)
    assert holder.read(b"k") is None
    holder.grant()
    assert holder.read(b"k") == OLD, "any later grant renews it"


@pytest.mark.parametrize("clock", ["boot_ns", "wall_ns"])
def test_rule_15_either_clock_ends_a_lease(holder: Holder, clock: str) -> None:
    holder.grant({b"k": OLD})
    setattr(holder, clock, getattr(holder, clock) + LEASE_MS * MS)
    assert holder.read(b"k") is None


def test_rule_16_a_grant_drops_the_revoked_copies_before_it_keeps_new_ones(holder: Holder) -> None:
    holder.grant({b"dropped": OLD, b"replaced": OLD, b"kept": OLD})
    holder.grant({b"replaced": NEW}, revoked=[b"dropped", b"replaced", b"unknown"], position=3)
    assert [holder.read(key) for key in (b"dropped", b"replaced", b"kept")] == [None, NEW, OLD]
    question, _ = holder.copies.ask()
    assert question[1:4] == (3, EPOCH, 3)


def test_rule_16_an_overtaken_reply_is_ignored(holder: Holder) -> None:
    slow = holder.ask()
    holder.grant(revoked=[b"k"], position=1)
    holder.grant({b"k": OLD}, asked=slow)
    assert holder.read(b"k") is None


def test_rule_16_a_list_of_one_epoch_is_not_applied_to_another(holder: Holder) -> None:
    holder.grant({b"former": OLD})
    slow = holder.ask()
    holder.grant({b"k": NEW}, revoked=None, epoch=EPOCH + 1)
    holder.grant({b"late": OLD}, position=9, asked=slow)
    assert [holder.read(key) for key in (b"former", b"late", b"k")] == [None, None, NEW]
    assert holder.memory.used_bytes < 2 * (400 + len(NEW))


def test_rule_16_a_lock_that_stays_held_is_left_behind(holder: Holder) -> None:
    holder.grant({b"k": OLD})
    holder.copies._epoch.lock.acquire()  # as in the child of a fork
    holder.run(LEASE_MS)
    holder.grant()
    assert holder.read(b"k") is None
    holder.run(2_000)
    holder.grant()
    holder.grant({b"k": NEW}, revoked=None)
    assert holder.read(b"k") == NEW


def for_each_line(scenario: Callable[[Holder, Callable[[Callable[[], object]], Any]], None]) -> None:
    """Run a scenario once for each line of the block that it traces."""
    number = 0
    while True:
        number += 1
        lines = []

        @contextlib.contextmanager
        def traced(act: Callable[[], object], number: int = number, lines: list[Any] = lines) -> Any:
            with at_line(number, act) as line, contextlib.suppress(Interrupted):
                lines.append(line)
                yield

        scenario(Holder(), traced)
        if lines[0].left > 0:
            assert number > 5
            return


def test_rule_16_a_read_at_any_line_of_an_update_sees_no_revoked_copy() -> None:
    def scenario(holder: Holder, traced: Any) -> None:
        holder.grant({b"a": OLD, b"b": OLD})
        holder.run(WAIT_MS)
        seen: list[Any] = []
        asked = holder.ask()
        with traced(lambda: seen.extend([holder.read(b"a"), holder.read(b"b")])):
            holder.grant({b"b": NEW}, revoked=[b"a", b"b"], position=2, asked=asked)
        assert OLD not in seen

    for_each_line(scenario)


@pytest.mark.parametrize("revoked", [[b"a", b"b"], None])
def test_rule_16_an_interrupt_at_any_line_leaves_no_revoked_copy(revoked: Any) -> None:
    def scenario(holder: Holder, traced: Any) -> None:
        holder.grant({b"a": OLD, b"b": OLD})
        holder.run(WAIT_MS)
        with traced(interrupt):
            holder.grant({b"b": NEW}, revoked=revoked, position=2)
        assert OLD not in (holder.read(b"a"), holder.read(b"b"))
        for _ in range(2):
            holder.run(2_000)
            (_, _, epoch, position, _, _), _ = holder.copies.ask()
            is_known = epoch == EPOCH and (revoked is not None or position == 2)
            holder.grant({b"b": NEW}, revoked=[b"a", b"b"][position:] if is_known else None, position=2)
        assert (holder.read(b"a"), holder.read(b"b")) == (None, NEW)

    for_each_line(scenario)


@pytest.mark.parametrize("method", ["get", "get_many"])
def test_rule_17_a_grant_at_any_line_of_a_read_does_not_cover_a_copy_that_it_revokes(method: str) -> None:
    def scenario(holder: Holder, traced: Any) -> None:
        holder.grant({b"k": OLD})
        holder.run(WAIT_MS)
        with traced(lambda: holder.grant(revoked=[b"k"], position=1)):
            found = holder.copies.get(b"k") if method == "get" else holder.copies.get_many([b"k"])
        assert found is None

    for_each_line(scenario)


def test_rule_17_a_read_that_outlasts_its_lease_never_mixes_two_states() -> None:
    def scenario(holder: Holder, traced: Any) -> None:
        holder.grant({b"a": OLD, b"b": OLD})

        def write_both() -> None:
            holder.run(WAIT_MS)
            holder.grant({b"a": NEW, b"b": NEW}, revoked=[b"a", b"b"], position=2)

        with traced(write_both):
            found = holder.copies.get_many([b"a", b"b"])
        assert found in (None, [OLD, OLD], [NEW, NEW])

    for_each_line(scenario)


def test_rule_17_get_many_comes_wholly_from_memory_or_not_at_all(holder: Holder) -> None:
    holder.grant({b"a": OLD, b"b": NEW})
    assert holder.copies.get_many([b"b", b"a", b"b"]) == [NEW, OLD, NEW]
    assert holder.copies.get_many([b"a", b"other"]) is None


def test_rule_18_a_copy_is_not_used_if_it_could_expire_during_the_lease(holder: Holder) -> None:
    soon, later = (record(deadline_ms=LOG_MS + WAIT_MS + more_ms) for more_ms in (0, 1))
    holder.grant({b"soon": soon, b"later": later})
    assert (holder.read(b"soon"), holder.read(b"later")) == (None, later)


def test_rule_19_a_copy_does_not_claim_that_its_tags_were_checked(holder: Holder) -> None:
    holder.grant({b"k": Current(OLD)})
    assert type(holder.read(b"k")) is bytes


def test_rule_19_copies_stay_within_their_memory_and_the_used_ones_remain() -> None:
    holder = Holder(max_bytes=20_000)
    holder.grant({b"popular": OLD})
    for number in range(3_000):
        holder.grant({b"%d" % number: record(bytes(1_000))})
        assert holder.read(b"popular") == OLD
        holder.copies.ask(must_report=True)
    held_bytes = sum(len(copy) for copy, _ in holder.copies._epoch.copies.values())
    assert 10_000 < held_bytes < holder.memory.used_bytes <= 20_000
    assert any(holder.read(b"%d" % number) for number in range(2_900, 3_000))
    holder.grant({b"huge": record(bytes(30_000))})
    assert holder.read(b"huge") is None


def test_rule_19_a_full_memory_admits_the_successor_of_a_revoked_copy_at_once() -> None:
    holder = Holder(max_bytes=10_000)
    holder.grant({b"k": record(bytes(1_000))})
    holder.grant({b"%d" % number: record(bytes(1_000)) for number in range(20)})
    holder.grant(revoked=[b"k"], position=1)
    holder.grant({b"takes the room": record(bytes(700))}, position=1)
    successor = record(b"x" * 1_000)
    holder.grant({b"k": successor, b"stranger": successor}, position=1)
    assert (holder.read(b"k"), holder.read(b"stranger")) == (successor, None)


def test_rule_19_a_page_that_is_larger_than_the_memory_keeps_a_part_in_it() -> None:
    holder, hits = Holder(max_bytes=15_000), 0
    for _ in range(50):
        for key in (b"%d" % number for number in range(20)):
            if holder.read(key):
                hits += 1
            else:
                holder.grant({key: record(bytes(1_000))})
    assert hits > 400


def test_rule_20_reads_from_memory_are_reported_now_and_then(holder: Holder) -> None:
    holder.grant({b"a": OLD, b"b": OLD})
    holder.copies.get(b"a")
    holder.copies.get_many([b"a", b"b"])
    holder.copies.hits = 3
    assert holder.copies.ask()[0][-1] == (3, [b"a", b"b"], [2, 1])
    holder.copies.get(b"b")
    assert holder.copies.ask()[0][-1] is None
    holder.boot_ns += copies_module.REPORT_INTERVAL_NS
    assert holder.copies.ask()[0][-1] == (0, [b"b"], [1])


def test_only_a_client_with_copies_and_an_aging_lease_wants_a_renewal(holder: Holder) -> None:
    def wants_renewal() -> bool:
        question, _ = holder.copies.ask()
        assert question[4] == holder.copies.wants_renewal()
        return question[4]

    holder.run(LEASE_MS)
    assert not wants_renewal()
    holder.grant({b"k": OLD})
    assert not wants_renewal()
    holder.run(LEASE_MS / 4)
    assert wants_renewal()
