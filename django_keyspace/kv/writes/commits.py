"""Sends a commit of objects, and says why the store has refused it. Saves, bulk writes and blocks all commit here."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from django_keyspace.backend.sync_async.effects import CallMethod
from django_keyspace.kv.writes.invalidation import Invalidation
from django_keyspace.kv.writes.turns import Turns
from django_keyspace.operations import Call
from django_keyspace.operations.steps import Steps


class SchemaChanged(NamedTuple):
    """A model's stored definition is no longer the one by which the writes were planned."""


class DataChanged(NamedTuple):
    """A condition on an object or a key does not hold. ``position`` is its place among all conditions of the call."""

    position: int


class TurnHeld(NamedTuple):
    """Another writer holds the turn with this key, and may go first."""

    turn_key: bytes


type Refusal = SchemaChanged | DataChanged | TurnHeld
"""Why a commit has written nothing. The store reports only the first condition that fails, in this order."""


def send_commit(
    call: Call,
    schema_condition_count: int,
    turns: Turns,
    turn_keys: Sequence[bytes],
    invalidation: Invalidation | None = None,
) -> Steps[list[Any] | Refusal]:
    """Send an ``atomic`` call once. Returns the results of its inner calls, or why it was refused.

    Arguments:
        schema_condition_count: how many of its first conditions are those of schemas.
        turns: the caller's own turns, which the commit ends.
        turn_keys: the turns that no other writer may hold.
        invalidation: follows the commit, even if the caller is cancelled meanwhile.
    """
    _, conditions, calls = call
    turn_conditions = turns.conditions(turn_keys)
    release_calls = turns.release_calls() if turns.held else []
    whole_call = ("atomic", conditions + turn_conditions, release_calls + calls)
    if invalidation is None:
        is_applied, result = yield whole_call
    else:
        is_applied, result = yield CallMethod(invalidation, "write", {"call": whole_call})
    if is_applied:
        results: list[Any] = result
        if release_calls:
            turns.note_released()
            return results[len(release_calls) :]
        return results
    failed_position = result
    if failed_position < schema_condition_count:
        return SchemaChanged()
    if failed_position < len(conditions):
        return DataChanged(failed_position)
    _, (_, turn_key) = turn_conditions[failed_position - len(conditions)]
    return TurnHeld(turn_key)
