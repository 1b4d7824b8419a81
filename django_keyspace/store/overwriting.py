"""Fast path of the most usual write: a cached value over another one, alone in its transaction.

It changes one record, and the session of the client that sent it. So it needs no :class:`WriteContext`, and no look at indexes,
counts and expiries of names. What a write does is up to ``apply``: this module does the same or nothing, and a test compares the
two.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from django_keyspace._utils.checksum import crc32
from django_keyspace.operations import Call
from django_keyspace.store.record import Flag, flags_and_bucket, pack_header
from django_keyspace.store.retention.expiry import BUCKET_SHIFT

if TYPE_CHECKING:
    from django_keyspace.store.deduplication import Sessions
    from django_keyspace.store.environment import Environment

_EVICTABLE = int(Flag.EVICTABLE)
GENERAL_WRITES: Final = 15
"""So many writes make no attempt after one in vain: new keys come together, and it costs a twentieth of such a write."""


def overwrite(
    txn: Any, store: Environment, log_time_ms: int, revision: int, sessions: Sessions, room_bytes: int, call: Call
) -> int | None:
    """Do a ``set``, alone or within ``once``, if nothing else depends on it.

    Arguments:
        txn: a write transaction in which nothing was done yet, of a store without expiries of names.
        store: handles.
        log_time_ms, revision: of the transaction.
        sessions: clients' sessions as they are, as far as they are known.
        room_bytes: a larger value needs a look at the fill of the store.
        call: the operation, already checked.
    Returns:
        How many bytes were written. 0 or None: nothing was done, and the call is one for ``apply``; None if that took a look at
        the old value, which ``apply`` will repeat.
    """
    once = None
    if call[0] == "once":
        once, call = call, call[5]
    if call[0] != "set":
        return 0
    _, database, key, (tag, flags, payload), expire, presence = call
    if presence != "always" or type(expire) is not int or expire <= 0:
        return 0
    if not flags & _EVICTABLE or len(payload) >= room_bytes:
        return 0
    handle = store.databases[database]
    stored = txn.get(key, None, handle)
    if stored is None:
        return None
    old_flags, bucket = flags_and_bucket(stored)
    deadline_ms = log_time_ms + expire
    if not (old_flags & _EVICTABLE and 0 < bucket <= (deadline_ms >> BUCKET_SHIFT) + 1):
        return None
    if once is not None:
        _, session_id, sequence, lowest, again, _, answer = once
        session = sessions.get(session_id)
        if session is None or again or answer is not None or not session.note_next(sequence, lowest, log_time_ms):
            return None
        txn.put(session_id, session.pack(), True, True, False, store.sessions)
    record = pack_header(tag, flags, crc32(payload), revision, deadline_ms, bucket) + payload
    txn.put(key, record, True, True, False, handle)
    if store.usage.scores is not None:
        store.usage.note(database, key)
    return len(record) + len(key)
