"""A node catches up with any mix of entries, although large answers from etcd miss their deadline."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest

from django_keyspace.node.etcd import read_sizes
from django_keyspace.node.etcd.interfaces import Done, EtcdUnknown
from django_keyspace.node.etcd.read_sizes import ReadSizes
from tests.node.etcd.fleet import Fleet, Node
from tests.node.replicas import incr, put

Make = Callable[..., Fleet]
LINK_BYTES = 1_100_000
"""The largest answer that arrives in time: one piece of an entry, but not two."""


def start_behind_thin_link(node: Node) -> None:
    node.start()
    deliver = node.client.deliver

    def deliver_if_small(done: Callable[[Any], None], answer: Any) -> None:
        if isinstance(answer, Done):
            size_bytes = sum(len(one.value) for found in answer.found for one in found)
            if size_bytes > LINK_BYTES:
                node.client.cut()  # the real client leaves a member that misses a deadline
                node.client.mend()
                answer = EtcdUnknown("etcd did not answer: simulated.")
        deliver(done, answer)

    node.client.deliver = deliver_if_small


@pytest.mark.parametrize("values_per_entry", [1, 8], ids=["whole entries", "entries in pieces"])
def test_a_node_catches_up_with_large_entries_after_small_ones(make: Make, values_per_entry: int) -> None:
    fleet = make(count=2, group_bytes_max=8_000_000)
    leader = fleet.start()
    (follower,) = fleet.followers()
    follower.end()
    for _ in range(40):
        leader.write(incr())
    for _ in range(8 // values_per_entry):
        leader.write(*[put(b"page", bytes(300_000))] * values_per_entry)
    start_behind_thin_link(follower)
    fleet.settle()
    assert follower.here(b"n") == b"40"


@dataclass
class Reads:
    """The sizes of the batches that arrived, and the number of those that did not."""

    arrived: list[int] = field(default_factory=list)
    failures: int = 0


def read_log(entry_sizes: list[int], link_bytes: int) -> Reads:
    sizes = ReadSizes()
    reads = Reads()
    position = 0
    while position < len(entry_sizes):
        batch = entry_sizes[position : position + sizes.entries]
        if sum(batch) > link_bytes:
            reads.failures += 1
            assert reads.failures < 100
            sizes.batch_failed()
        else:
            reads.arrived.append(len(batch))
            position += len(batch)
            sizes.batch_arrived(len(batch), sum(batch))
    return reads


def test_batches_of_small_entries_double() -> None:
    assert read_log([100] * 3_064, LINK_BYTES).arrived == [8, 16, 32, 64, 128, 256, 512, 1_024, 1_024]


@pytest.mark.parametrize("link_bytes", [LINK_BYTES, 3_000_000, 20_000_000])
@pytest.mark.parametrize("large_bytes", [50_000, 1_000_000])
def test_a_job_costs_few_failures_wherever_it_begins(link_bytes: int, large_bytes: int) -> None:
    for small in range(0, 3_000, 37):
        reads = read_log([100] * small + [large_bytes] * 500 + [100] * 5_000, link_bytes)
        assert reads.failures <= 4
        assert read_sizes.ENTRIES_MAX in reads.arrived[-3:], "batches grow again after the job"


def test_a_long_outage_shrinks_batches_no_more_than_a_short_one() -> None:
    sizes = ReadSizes()
    for _ in range(20):
        sizes.batch_failed()
    for _ in range(30):
        sizes.batch_arrived(sizes.entries, sizes.entries * 100_000)
    assert sizes.entries == 20
