"""Small writes pass the queue of a batch job, without reordering a connection or starving the job."""

from random import Random

import pytest

from django_keyspace.exceptions import NotLeader
from django_keyspace.node.log.bulk_writes import BULK_BYTES, BULK_ITEMS, SMALL_BYTES, TARGET_MS
from django_keyspace.node.log.proposals import Proposals
from django_keyspace.node.log.write_queue import Proposal, bytes_of, calls_of
from django_keyspace.node.settings.runtime_settings import RuntimeSettings
from django_keyspace.operations.collections import collection_call
from tests.node.replicas import delete, incr, val

VISITOR = 99
MANY_KEYS = ("set_many", 0, [(b"%d" % number, val()) for number in range(BULK_ITEMS)], None)
MANY_MEMBERS = collection_call(0, "sadd", [b"%d" % number for number in range(BULK_ITEMS)], 0)


class Log:
    """A write queue whose groups take as long as the test says."""

    def __init__(self) -> None:
        self.now_ms = 0
        self.queue = Proposals(RuntimeSettings(), lambda: self.now_ms)
        self.answered = []

    def put(self, writer, size_bytes, call=None, name=None) -> None:
        label = writer if name is None else name
        self.queue.put(
            Proposal([call or incr(b"w%d" % writer)], size_bytes, lambda _: self.answered.append(label), writer)
        )

    def commit(self, ms_per_bulk_write=TARGET_MS) -> list[int]:
        group = self.queue.take()
        self.now_ms += ms_per_bulk_write * bytes_of(group) / BULK_BYTES
        self.queue.deliver(group, [True] * len(calls_of(group)))
        return [proposal.writer for proposal in group]


@pytest.mark.parametrize(
    ("size_bytes", "call"),
    [
        (BULK_BYTES, None),
        (SMALL_BYTES, MANY_KEYS),
        (SMALL_BYTES, MANY_MEMBERS),
        (SMALL_BYTES, ("batch", [MANY_MEMBERS])),
    ],
)
def test_a_small_write_waits_for_two_bulk_writes(size_bytes, call) -> None:
    log = Log()
    for writer in range(16):
        log.put(writer, size_bytes, call)
    log.put(VISITOR, 100)
    assert log.queue.in_flight_bytes == 0
    assert log.commit() == [0, 1, VISITOR]


def test_a_long_pipeline_counts_as_bulk() -> None:
    log = Log()
    for _ in range(100):
        log.put(1, BULK_BYTES // 4)
    log.put(VISITOR, 100)
    assert log.commit().index(VISITOR) < 8


def test_the_window_follows_the_speed_of_the_log() -> None:
    log = Log()
    for writer in range(200):
        log.put(writer, BULK_BYTES)
    assert [len(log.commit(TARGET_MS / 20)) for _ in range(6)] == [2, 4, 8, 16, 20, 20]
    assert [len(log.commit(TARGET_MS)) for _ in range(3)] == [20, 2, 2]


def test_small_writes_do_not_starve_a_job() -> None:
    log = Log()
    for writer in range(6):
        log.put(writer, BULK_BYTES)
    for _ in range(3):
        for visitor in range(100, 600):
            log.put(visitor, 100)
        log.commit()
    assert set(range(6)) <= set(log.answered)


@pytest.mark.parametrize("seed", range(5))
def test_each_connection_keeps_its_order(seed) -> None:
    log, random = Log(), Random(seed)
    for number in range(500):
        writer = random.randrange(8)
        size_bytes, call = random.choice([(100, None)] * 6 + [(BULK_BYTES, None), (SMALL_BYTES, MANY_KEYS)])
        log.put(writer, size_bytes, call, name=(writer, number))
        if random.random() < 0.1:
            log.commit()
    while log.queue.is_waiting:
        log.commit()
    numbers = [number for _, number in log.answered]
    assert numbers != sorted(numbers) == list(range(500))
    for writer in range(8):
        own = [number for other, number in log.answered if other == writer]
        assert own == sorted(own)


def test_deferred_writes_are_refused_when_leadership_ends() -> None:
    log = Log()
    for writer in range(5):
        log.put(writer, BULK_BYTES)
    log.queue.leadership_ended(NotLeader("no longer"))
    assert log.answered == list(range(5))
    assert (log.queue.bytes, log.queue.in_flight_bytes, log.queue.is_waiting) == (0, 0, False)


@pytest.mark.parametrize("call", [delete(b"w4"), ("prune", 0, b"w"), ("clear", 0, True)])
def test_no_write_passes_an_earlier_write_to_its_key(call) -> None:
    log = Log()
    for writer in range(8):
        log.put(writer, BULK_BYTES)
    log.put(VISITOR, 100, call)
    log.put(VISITOR + 1, 100, incr(b"w4"))
    while log.queue.is_waiting:
        log.commit()
    assert [writer for writer in log.answered if writer in (4, VISITOR, VISITOR + 1)] == [4, VISITOR, VISITOR + 1]


def test_a_busy_key_waits_only_for_the_bulk_write_that_uses_it() -> None:
    log = Log()
    for writer in range(16):
        log.put(writer, BULK_BYTES)
    groups = []
    for visitor in (100, 101, 102):
        log.put(visitor, 100, incr(b"w2"))
        groups.append(log.commit())
    assert groups == [[0, 1], [2, 100, 3, 101], [4, 5, 102]]
