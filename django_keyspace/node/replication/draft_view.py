"""The view for a safe read by key on a leader, which includes the writes that were answered early."""

from functools import partial
from typing import Any

from django_keyspace.node.log.pending_reads import StoreView
from django_keyspace.node.state.state_machine import Machine
from django_keyspace.operations import Call
from django_keyspace.store.environment.environment import Environment
from django_keyspace.store.reads.queries import at
from django_keyspace.store.stores.draft import Draft


class DraftView:
    """A confirmed view of the store with the draft above it: see :class:`~django_keyspace.node.log.commit_log.View`.

    A read may run later than its view was made. It sees the entries that are answered by then.
    """

    __slots__ = ("_draft", "_machine", "_view", "age_ms", "index", "node")

    def __init__(self, view: StoreView, machine: Machine, draft: Draft) -> None:
        self._view = view
        self._machine = machine
        self._draft = draft
        self.index = max(view.index, draft.answered_index)
        self.age_ms = view.age_ms
        self.node = view.node

    def read(self, name: str, *arguments: Any) -> Any:
        """See :meth:`View.read`."""
        result, _, _, _ = self.answer((name, *arguments))
        return result

    def answer(self, call: Call) -> tuple[Any, int, int, str]:
        """See :meth:`View.answer`."""
        draft = self._draft
        if not draft.is_ahead:
            return self._view.answer(call)
        store = self._machine.store
        # A record that an answered write has found expired must not reappear.
        now_ms = max(self._view.now_ms, store.log_ms, draft.answered_ms)

        def run(txn: Any, environment: Environment) -> Any:
            result, _, _, _ = at(txn, environment, now_ms, "safe", 0, None, call)
            return result

        result, index = store.read_transaction(call[0], partial(draft.read, run))
        return result, index, self.age_ms, self.node
