"""A node refuses writes that need too much memory, but not a retry because of its own first attempt."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from django_keyspace.exceptions import UnknownOutcome, ValueTooLarge
from django_keyspace.node.server.write_admission import WriteAdmission
from django_keyspace.operations import wrap_once
from django_keyspace.store import StoreOptions, forget_store, open_store
from tests.node.server.fakes import FakeLog
from tests.store.helpers import put, val


def test_a_retry_is_admitted_while_its_first_attempt_is_pending(tmp_path: Path) -> None:
    store = open_store(str(tmp_path), StoreOptions(durability="none"))
    log: Any = FakeLog(store)
    log.require_leader = lambda: None
    service: Any = SimpleNamespace(store=store, log=log, hello=SimpleNamespace(frame_bytes_max=100_000))
    admission = WriteAdmission(service)

    def propose(sequence: int, *, again: bool) -> None:
        call = wrap_once((bytes(24), sequence, 1, again), ("append", 0, b"log", (1, 0, bytes(60_000)), None))
        admission.propose(call, 60_000, admission.estimate(call), lambda results: None)

    try:
        propose(1, again=False)
        propose(1, again=True)
        with pytest.raises(UnknownOutcome):
            propose(2, again=True)
        for _, done in log.proposed:
            done([60_000])
        assert not admission._estimates_by_write_id and not admission._estimates_by_record
    finally:
        forget_store(store)


@pytest.mark.parametrize("call", [("append", 0, b"k", val(b"more"), None), ("remove", 0, b"k")], ids=["copy", "reply"])
def test_a_write_that_needs_too_much_memory_does_not_reach_the_log(tmp_path: Path, call: Any) -> None:
    store = open_store(str(tmp_path), StoreOptions(durability="none"))
    put(store, b"k", bytes(200_000))
    service = mock.Mock(store=store, hello=SimpleNamespace(frame_bytes_max=100_000))
    admission = WriteAdmission(service)
    with pytest.raises(ValueTooLarge, match="100,000"):
        admission.propose(call, 100, admission.estimate(call), lambda results: None)
    service.log.propose.assert_not_called()
