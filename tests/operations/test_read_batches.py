"""A batch of reads needs no write, and sees one state however long it takes."""

from types import SimpleNamespace
from typing import Any

import pytest

from django_keyspace.client.request_splitting import in_parts
from django_keyspace.exceptions import ValueTooLarge
from django_keyspace.operations import Call, unwrap
from django_keyspace.operations.read_batches import run_batch
from django_keyspace.operations.steps import run_steps

READS = [("get", 0, b"stock"), ("ttl", 0, b"order")]


class BusyNode:
    """Stands for an engine whose node gives up every read of more than one key."""

    def __init__(self) -> None:
        self.hello = SimpleNamespace(frame_bytes_max=2**20, databases=16, value_bytes_max=2**20)
        self.answered: list[Call] = []

    def execute(self, call: Call) -> Any:
        _, calls = unwrap(call)
        if call[0] == "at" and len(calls) > 1:
            return run_steps(in_parts(call, ValueTooLarge("It takes too long."), self.hello), self.execute)
        self.answered.append(call)
        replies = [("ok", None)] * len(calls)
        return (replies, 1, 0, "n1") if call[0] == "at" else replies


@pytest.fixture
def node() -> BusyNode:
    return BusyNode()


def test_reads_are_sent_as_a_safe_read(node: BusyNode) -> None:
    assert run_steps(run_batch(READS[:1]), node.execute) == [("ok", None)]
    assert node.answered == [("at", "safe", 0, None, ("batch", READS[:1]))]


def test_reads_that_take_too_long_go_through_the_log_in_one_piece(node: BusyNode) -> None:
    assert run_steps(run_batch(READS), node.execute) == [("ok", None)] * 2
    assert node.answered == [("batch", READS)]


def test_a_batch_with_a_write_is_a_write(node: BusyNode) -> None:
    calls = [("delete", 0, b"stock")]
    run_steps(run_batch(calls), node.execute)
    assert node.answered == [("batch", calls)]
