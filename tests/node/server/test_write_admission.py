"""The retry of a write that the node has admitted is not refused because of its own first attempt."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from django_keyspace.exceptions import UnknownOutcome
from django_keyspace.node.server.write_admission import WriteAdmission
from django_keyspace.operations import wrap_once
from django_keyspace.store import StoreOptions, forget_store, open_store
from tests.node.server.fakes import FakeLog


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
        assert not admission._admitted and not admission._pending
    finally:
        forget_store(store)
