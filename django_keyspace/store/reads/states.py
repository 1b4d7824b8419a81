"""The reads that let a query see one state of the store. They never enter the log."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from django_keyspace.operations.states import FULL, HELD, LOST, StateReply

if TYPE_CHECKING:
    from django_keyspace.store.environment.environment import Environment


def in_state(
    run: Callable[[Any, Environment, int, Sequence[Any]], Any],
    txn: Any,
    store: Environment,
    now_ms: int,
    name: bytes,
    begins: bool,
    call: Sequence[Any],
) -> StateReply:
    """Let ``run`` answer a call from a held state. With ``begins``, the latest state first replaces any of that name.

    ``txn`` is not used, but while it is open, the process cannot fork, remap the file or close it.
    """
    state = store.held_states.begin(name, now_ms) if begins else store.held_states.get(name)
    if state is None:
        return StateReply(FULL if begins else LOST)
    is_held, result = state.read(lambda held_txn: run(held_txn, store, state.now_ms, call))
    return StateReply(HELD, state.revision, state.now_ms, result) if is_held else StateReply(LOST)


def end_state(txn: Any, store: Environment, now_ms: int, name: bytes) -> None:
    """End a held state, if it still exists."""
    store.held_states.end(name)
