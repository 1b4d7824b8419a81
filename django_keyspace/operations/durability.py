"""Decides which writes must be on the disk before they return.

The rule is that what may not be evicted is synced, unless a weaker durability is named. A folder applies it in
``client/embedded.py``, and a single node in ``node/server/synced_replies.py``. A cluster syncs every write before
it answers, unless the client asks for early answers.
"""

from enum import StrEnum
from typing import Any, Final

from django_keyspace._utils.quoting import shown
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.operations import BLOCKS, MODELS_BASE, Call, changes_data, unwrap_once

AUTO: Final = "auto"
"""The default durability."""
DURABILITIES: Final = (AUTO, "commit", "interval", "none")
"""What an alias, a client or a node can name."""

SYNCHRONIZE: Final[Call] = ("delete", 0, b"keyspace-synchronize:5f0c9e1b7a3d4c62")
"""A write that changes nothing, and that waits for a sync even if its writer has named ``interval``."""


class SyncRule(StrEnum):
    """Which writes of one alias, client or port wait for a sync."""

    COMMIT = "commit"
    """All of them, even on a node that runs with ``interval``."""
    DURABLE_WRITER = "durable writer"
    """All of them, because the writer keeps non-evictable records.

    A write that changes nothing waits too. A delete that finds no key, for example, reports the effect of an earlier write,
    which may not be synced yet.
    """
    CACHE = "cache"
    """Those of models, and those that turn out to change a non-evictable record."""
    NEVER = "never"
    """None, because the writer has named ``interval`` or ``none``."""

    @property
    def syncs_every_write(self) -> bool:
        """Whether all writes wait."""
        return self in (SyncRule.COMMIT, SyncRule.DURABLE_WRITER)


class TrackedCall(tuple[Any, ...]):
    """A call on which the store notes whether it has written or deleted a non-evictable record.

    The calls of many writers share a transaction, and those of a cache must not wait because of the others.
    """

    has_changed_non_evictable = False


def check_durability(durability: Any) -> None:
    """Raise :class:`ConfigurationError` unless this is one of :data:`DURABILITIES`."""
    if durability not in DURABILITIES:
        raise ConfigurationError(f"durability must be one of {', '.join(DURABILITIES)}, not {shown(durability, 80)}.")


def sync_rule(durability: str, *, evictable: bool) -> SyncRule:
    """Return the rule for a writer with this durability. Raises :class:`ConfigurationError` if there is no such durability.

    Arguments:
        evictable: whether the records that it writes may be evicted.
    """
    check_durability(durability)
    if durability == AUTO:
        return SyncRule.CACHE if evictable else SyncRule.DURABLE_WRITER
    return SyncRule.COMMIT if durability == "commit" else SyncRule.NEVER


def store_durability(durability: str) -> str:
    """Return the option of the store for a durability. With ``auto``, its writers ask for the syncs that they need."""
    check_durability(durability)
    return "interval" if durability == AUTO else durability


def waits_for_sync(rule: SyncRule, call: Call, has_changed_non_evictable: bool = False) -> bool:
    """Return whether a write may return only after a sync.

    Arguments:
        rule: that of its writer.
        has_changed_non_evictable: whether applying the call has written or deleted a non-evictable record.
    """
    call = unwrap_once(call)
    if rule is SyncRule.NEVER:
        return call == SYNCHRONIZE
    if call[0] == "incr" and _is_in_models_database(call):
        return False  # it reserves automatic ids, which a power cut does not repeat: see store/tables/sequences.py
    if rule is SyncRule.CACHE:
        return has_changed_non_evictable or _writes_objects(call)
    return changes_data(call)


def _writes_objects(call: Call) -> bool:
    """Return whether a call writes objects of models. The increments in their databases count ids and fencing tokens."""
    name = call[0]
    if name in BLOCKS:
        return any(map(_writes_objects, call[-1]))
    return _is_in_models_database(call) and name != "incr" and changes_data(call)


def _is_in_models_database(call: Call) -> bool:
    database = call[1] if len(call) > 1 else None
    return type(database) is int and database >= MODELS_BASE
