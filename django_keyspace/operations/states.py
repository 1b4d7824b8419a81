"""The words of ``in_state``, by which the reads of one query see one state of the store.

A *held state* is a read transaction that a store keeps open under a name, together with the time by which records expire
in it. It lives in one process's memory, and may end at any time: see ``store/concurrency/held_states.py``.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from django_keyspace.exceptions import InvalidArgument
from django_keyspace.operations.arguments import Limits

NAME_BYTES: Final = 16
READS: Final = frozenset({"get_many", "list", "list_range", "count", "scan"})
"""The operations that can read a held state."""

HELD: Final = "held"
LOST: Final = "lost"
"""The store has no state of that name."""
FULL: Final = "full"
"""The store cannot begin another state until one has ended."""


class StateReply(NamedTuple):
    """The result of ``in_state``. It travels as a plain list. The other fields count only if the outcome is ``HELD``.

    A retry may begin a second state of the same name, for example on a new leader. So the client compares the revision and
    the time of each reply with those of the first.

    Attributes:
        revision: that of the last write which the state includes.
        now_ms: the log time by which its records expire.
        result: that of the read.
    """

    outcome: str
    revision: int = 0
    now_ms: int = 0
    result: Any = None


def level_needed(level: str, read: Sequence[Any]) -> str:
    """Return the consistency level at which a member may serve a read that was sent at ``level``.

    Only the read that begins a state needs the cluster's confirmation. The state is as recent as that read has demanded.
    """
    name = read[0]
    uses_held_state = name == "end_state" or (name == "in_state" and not read[2])
    return "dirty" if uses_held_state else level


def check_name(name: str, state_name: Any, limits: Limits) -> None:
    """Check the name of a state."""
    if type(state_name) is not bytes or len(state_name) != NAME_BYTES:
        raise InvalidArgument(f"Argument {name!r} must be {NAME_BYTES} bytes, not {state_name!r:.80}.")
