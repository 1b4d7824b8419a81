"""A refusal by a node of an earlier release counts for one caller, and for a limited time."""

from __future__ import annotations

import weakref

import pytest

from django_keyspace.client import old_nodes
from django_keyspace.client.old_nodes import OldNodes


class Caller:
    pass


def test_a_refusal_counts_for_its_caller_until_the_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 100.0
    monkeypatch.setattr(old_nodes, "steady_s", lambda: now_s)
    nodes = OldNodes(retry_s=60)
    caller = Caller()
    assert not nodes.has_refused(caller)
    nodes.note_refusal(caller)
    now_s += 59
    assert nodes.has_refused(caller)
    assert not nodes.has_refused(Caller())
    now_s += 1
    assert not nodes.has_refused(caller)


def test_a_refusal_does_not_keep_its_caller_alive() -> None:
    nodes = OldNodes(retry_s=60)
    caller = Caller()
    nodes.note_refusal(caller)
    reference = weakref.ref(caller)
    del caller
    assert reference() is None
