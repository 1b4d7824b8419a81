"""The codec with answers that etcd would not send."""

import contextlib
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_keyspace.node.etcd.interfaces import Compare, Delete, KeyValue, Put, Read
from django_keyspace.node.etcd.rpc import messages
from django_keyspace.node.etcd.rpc.failures import CallFailed

READERS: tuple[Callable[[bytes], Any], ...] = (
    messages.read_transaction,
    messages.read_watch,
    messages.read_lease,
    messages.read_status,
    messages.read_token,
)


@given(st.binary(max_size=60))
def test_garbage_raises_only_call_failed(data: bytes) -> None:
    for read in READERS:
        with contextlib.suppress(CallFailed):
            read(data)


@given(st.binary(max_size=40), st.binary(max_size=40), st.integers(0, 2**63 - 1), st.integers(0, 2**63 - 1))
def test_any_key_and_revision_round_trips(key: bytes, value: bytes, created: int, changed: int) -> None:
    one = {"key": key, "create_revision": created, "mod_revision": changed, "value": value}
    answer = messages.encode("TxnResponse", responses=[{"range": {"kvs": [one]}}])
    assert messages.read_transaction(answer).found == [[KeyValue(key, value, created, changed)]]
    for end in range(1, len(answer)):
        with pytest.raises(CallFailed):
            messages.read_transaction(answer[:end])


def test_unknown_fields_are_skipped_and_absent_ones_are_zero() -> None:
    unknown = b"\xf8\x07\x01" + b"\xf9\x07" + bytes(8) + b"\xfa\x07\x02ab" + b"\xfd\x07" + bytes(4)
    assert messages.read_status(unknown + b"\x20\x07" + unknown) == messages.Status(7, 0)
    assert messages.read_lease(b"\x10\x01\x18" + b"\xff" * 9 + b"\x01") == (1, -1)
    with pytest.raises(CallFailed):
        messages.read_status(b"\x10" + b"\xff" * 12)


def test_transaction_wire_encoding() -> None:
    data = messages.transaction(
        [Compare(b"k", value=b"")], [Put(b"k", b"", 300), Delete(b"a")], [Read(b"a", b"b", 1, True)]
    )
    assert data == (
        b"\x0a\x07\x10\x03\x1a\x01k\x3a\x00"
        b"\x12\x0a\x12\x08\x0a\x01k\x12\x00\x18\xac\x02"
        b"\x12\x05\x1a\x03\x0a\x01a"
        b"\x1a\x0c\x0a\x0a\x0a\x01a\x12\x01b\x18\x01\x40\x01"
    )
