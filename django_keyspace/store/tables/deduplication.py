"""The exactly-once table: keeps the results of writes that a client may retry.

A client identifies each write by its session, a sequence number, and the lowest sequence whose reply it still awaits.
The operation ``once`` applies the write and saves its result in the same transaction. A repeated sequence gets the
saved result and is not applied again; a sequence below the lowest is stale. So a write is applied once, despite retries
and crashes.

=============================  =========================================================================================
``session``                    when it was last used (log time), its lowest sequence, and its small results, one after the
                               other
``session`` + ``sequence``     a result of more than :data:`SMALL_BYTES_MAX` bytes, by itself
the same + ``number``          a piece of a large result (see ``pieces.py``); the row above then says that the result is
                               lost, which is what earlier releases report
=============================  =========================================================================================

A transaction writes a session's record once, however many of its writes it holds. Acknowledged results are dropped the
next time the record is written.

A session's id begins with its *birth*: the log time that the node told the client in its hello. A session is opened by
its first write. That is safe because a session expires :data:`EXPIRY_MS` after its last use, which is never before its
birth. So an unknown session younger than that is new. An older one is refused, because it may have existed and expired.

A write that changed nothing is recorded only if it is a retry (``again``). On a first attempt, applying it later would
be equally valid. On a retry it would not, because the first attempt may still arrive afterwards.

The operation ``forget`` *closes* all sessions. A closed session still answers retries from its saved results, but
refuses every other write until it expires.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from django_keyspace.exceptions import (
    InvalidArgument,
    LocalError,
    Overloaded,
    SessionExpired,
    StaleSequence,
    UnknownOutcome,
    error_from_code,
)
from django_keyspace.operations import SESSION_ID_BYTES, SESSION_WINDOW, Call
from django_keyspace.store.replies import size_of
from django_keyspace.store.tables import pieces

if TYPE_CHECKING:
    from django_keyspace.store.tables.write_transaction import WriteContext

EXPIRY_MS = 3_600_000  # not Final, which the compiler would inline: the simulator shortens it
"""A session expires this long after its last use, by the log clock."""
SESSIONS_MAX: Final = 65_536
"""New sessions are refused when the table has more records than this."""
SMALL_BYTES_MAX: Final = 256
"""A larger result has a record of its own."""
SESSION_BYTES_MAX: Final = 4 * 2**20
"""The space for the results of one session. Beyond it, the store only remembers that a write was applied."""
RESULTS_BYTES_MAX: Final = 2**26
"""The total space for large results; beyond it, no more are saved.

It is a sixteenth of the default ``max_bytes``. It cannot depend on options, because saved results are replicated state
and must be equal on all members of a cluster.
"""
STORE_SHARE: Final = 16
"""In a store without a log, that space is ``max_bytes`` divided by this."""
_CACHED_MAX: Final = 4_096

_HEAD = struct.Struct("<QQ")
_SMALL = struct.Struct("<QH")
_BIRTH = struct.Struct(">Q")
_SEQUENCE = struct.Struct(">Q")
_APART: Final = 0xFFFF
"""Replaces a small result's length to mark a result that has a record of its own."""
_CLOSED: Final = 2**64 - 1
"""A session is closed if it has an empty result under this sequence, which no write can have."""
_LOST: Final = b"L"
"""Marks a result that was too large to save."""


class Session:
    """The stored state of one session.

    Attributes:
        used_ms: log time of the last recorded write, or of the session's birth if that is later.
        lowest: lower sequences are acknowledged.
        small: the packed entry (sequence, length, result) of each small result, by sequence. A large result has an
            entry too, with the length ``_APART``, and its size in place of the result.
        apart: bytes of each result that has a record of its own, by sequence.
    """

    __slots__ = ("apart", "lowest", "small", "used_ms")

    def __init__(self, used_ms: int, lowest: int) -> None:
        self.used_ms = used_ms
        self.lowest = lowest
        self.small: dict[int, bytes] = {}
        self.apart: dict[int, int] = {}

    def pack(self) -> bytes:
        """Return the session's record."""
        return _HEAD.pack(self.used_ms, self.lowest) + b"".join(self.small.values())

    @classmethod
    def unpack(cls, record: bytes) -> Session:
        """Parse a session's record."""
        session = cls(*_HEAD.unpack_from(record))
        offset = _HEAD.size
        while offset < len(record):
            sequence, length = _SMALL.unpack_from(record, offset)
            if length == _APART:
                # In place of a large result, the entry has that result's size.
                (session.apart[sequence],) = _SEQUENCE.unpack_from(record, offset + _SMALL.size)
                length = _SEQUENCE.size
            end = offset + _SMALL.size + length
            session.small[sequence] = record[offset:end]
            offset = end
        return session


type Sessions = dict[bytes, Session]
"""A process's cache of sessions between transactions."""


def once(
    apply: Callable[[WriteContext, Call], Any],
    context: WriteContext,
    session_id: bytes,
    sequence: int,
    lowest: int,
    again: bool,
    call: Call,
    script_result: bytes | None,
) -> Any:
    """Apply a write, or return its saved result: see the operation ``once``.

    Arguments:
        apply: the function that applies an operation.
        context: the write transaction.
        session_id, sequence, lowest: the client's session, the write's number, and the lowest one that it still awaits.
        again: whether this is a retry.
        call: the write.
        script_result: what the caller of a script gets instead. ``call`` is then an atomic block of its writes.
    Raises:
        SessionExpired, StaleSequence, Overloaded: the write was not applied.
        UnknownOutcome: the write was applied earlier, and its result was too large to save.
        LocalError: the write's error, from this attempt or the saved one.
    """
    if not 0 <= sequence - lowest < SESSION_WINDOW:
        raise InvalidArgument(
            f"The sequence {sequence} is not among the {SESSION_WINDOW:,} from the lowest one, {lowest}. Nothing was changed."
        )
    # Fast path: an active session is usually cached.
    session = context.sessions.get(session_id)
    if session is None or session.used_ms + EXPIRY_MS <= context.log_time_ms:
        session = _load_unexpired(context, session_id)
    if session is not None:
        if sequence < session.lowest:
            raise StaleSequence(
                f"Write {sequence} of this session is out of date: the client is waiting for {session.lowest} or later. "
                "It was not applied again."
            )
        is_applied = sequence in session.small  # which also has a mark for each large result
        if is_applied:
            return _replay_result(context, session_id, session, sequence)
        if _CLOSED in session.small:
            raise SessionExpired("The write's session ended when the cache was emptied, so this attempt was refused.")
    # To see whether this write changes anything, set aside what the transaction's earlier writes have done.
    had_changed = context.changed
    context.changed = False
    is_script = script_result is not None
    try:
        result = apply(context, call)
    except LocalError as error:
        if not again or is_script:
            context.changed |= had_changed
            raise
        result = error  # a retry saves its error, so that a delayed first attempt cannot succeed after it
    if is_script:
        has_conflict = not isinstance(result, UnknownOutcome) and not result[0]  # the block's conditions have failed
        if has_conflict:
            context.changed |= had_changed
            return None  # what the script read has changed, so the script runs again
        result = script_result
    if context.changed or again:
        _save_result(context, session_id, session, sequence, lowest, result)
    context.changed |= had_changed
    if isinstance(result, LocalError):
        raise result
    return result


def has_saved_result(context: WriteContext, call: Call) -> bool:
    """Return whether an operation is a ``once`` that was already applied, and so needs no more space."""
    if call[0] != "once":
        return False
    _, session_id, sequence, _, _, _, _ = call
    record = context.txn.get(session_id, db=context.environment.sessions)
    return record is not None and sequence in Session.unpack(record).small


def kept_answer(txn: Any, environment: Any, session_id: bytes, sequence: int) -> Any:
    """Return the saved result of a script call, or None."""
    record = txn.get(session_id, db=environment.sessions)
    if record is None:
        return None
    session = Session.unpack(record)
    return _read_result(txn, environment, session_id, session, sequence) if sequence in session.small else None


def flush(context: WriteContext) -> None:
    """Write the sessions that a transaction has used, just before it commits."""
    used = context.used_sessions
    for session_id in used if len(used) == 1 else sorted(used):  # sorted, so that all nodes use the same order
        context.txn.put(
            session_id, context.sessions[session_id].pack(), True, True, False, context.environment.sessions
        )
    used.clear()
    if len(context.sessions) > _CACHED_MAX:
        context.sessions.clear()


# ------------------------------------------------------------------------------------------------------- expiry


def due(txn: Any, environment: Any, now_ms: int, limit: int) -> list[bytes]:
    """Return the ids of up to ``limit`` expired sessions. Writes nothing."""
    session_ids: list[bytes] = []
    if not txn.stat(environment.sessions)["entries"]:
        return session_ids
    for key, record in txn.cursor(db=environment.sessions):
        if len(key) != SESSION_ID_BYTES:
            continue  # the record of a large result
        used_ms, _ = _HEAD.unpack_from(record)
        if used_ms + EXPIRY_MS <= now_ms:
            session_ids.append(bytes(key))
            if len(session_ids) >= limit:
                break
    return session_ids


def close_all(context: WriteContext) -> None:
    """Close every stored session."""
    flush(context)
    session_ids = context.txn.cursor(db=context.environment.sessions).iternext(values=False)
    # Longer keys are those of large results.
    for session_id in [key for key in session_ids if len(key) == SESSION_ID_BYTES]:
        if (session := _load(context, session_id)) is not None:
            session.small[_CLOSED] = _SMALL.pack(_CLOSED, 0)
            context.used_sessions.add(session_id)


def expire(context: WriteContext, session_ids: Sequence[bytes]) -> int:
    """Delete those of the sessions that have expired by the log clock. Returns how many were deleted."""
    expired = 0
    for session_id in session_ids:
        session = _load(context, session_id)
        if session is None or session.used_ms + EXPIRY_MS > context.log_time_ms:
            continue
        _delete_large_results(context, session_id, session, list(session.apart))
        context.txn.delete(session_id, db=context.environment.sessions)
        del context.sessions[session_id]
        context.used_sessions.discard(session_id)
        context.changed = True
        expired += 1
    return expired


# ------------------------------------------------------------------------------------------------------- the table


def _load(context: WriteContext, session_id: bytes) -> Session | None:
    session = context.sessions.get(session_id)
    if session is None:
        record = context.txn.get(session_id, db=context.environment.sessions)
        if record is not None:
            session = context.sessions[session_id] = Session.unpack(record)
    return session


def _load_unexpired(context: WriteContext, session_id: bytes) -> Session | None:
    """Return the session, or None for a new one. Raises SessionExpired, or Overloaded if the table is full."""
    session = _load(context, session_id)
    now_ms = context.log_time_ms
    if session is not None:
        if session.used_ms + EXPIRY_MS > now_ms:
            return session
    else:
        # An unknown session is new only if it is too young to have expired.
        (birth_ms,) = _BIRTH.unpack_from(session_id)
        if now_ms - EXPIRY_MS < birth_ms <= now_ms + EXPIRY_MS:
            if context.txn.stat(context.environment.sessions)["entries"] + len(context.used_sessions) < SESSIONS_MAX:
                return None
            raise Overloaded(
                f"The store keeps the results of {SESSIONS_MAX:,} sessions already. Nothing was done. Try again later."
            )
    raise SessionExpired("The write's session has expired or is unknown. The write was not applied.")


def _save_result(
    context: WriteContext, session_id: bytes, session: Session | None, sequence: int, lowest: int, result: Any
) -> None:
    """Save a write's result for retries, and drop the results that the client has acknowledged.

    ``session`` is None for a session's first write. A small result goes into the session's record, which :func:`flush`
    writes later. A large one gets a row of its own, or is saved as lost if there is no room for it.
    """
    if session is None:
        (birth_ms,) = _BIRTH.unpack_from(session_id)
        session = context.sessions[session_id] = Session(birth_ms, lowest)
    if context.log_time_ms > session.used_ms:
        session.used_ms = context.log_time_ms
    if lowest - session.lowest == 1 and not session.apart:  # Fast path: the previous reply is acknowledged
        session.small.pop(session.lowest, None)
        session.lowest = lowest
    elif lowest > session.lowest:
        _forget_below(context, session_id, session, lowest)
    # Fast path: inlines encode() for the usual results.
    if result is True or type(result) is int:
        content = b"T" if result is True else b"i%d" % result
    else:
        content = _LOST if size_of(result, item_bytes=0) > SESSION_BYTES_MAX else encode(result)
        if len(content) > SMALL_BYTES_MAX and not _has_room(context, session, len(content)):
            content = _LOST
    if len(content) <= SMALL_BYTES_MAX:
        session.small[sequence] = _SMALL.pack(sequence, len(content)) + content
    else:
        # The session's record gets only a mark with the size, and the result goes into a row of its own.
        session.apart[sequence] = len(content)
        session.small[sequence] = _SMALL.pack(sequence, _APART) + _SEQUENCE.pack(len(content))
        row = session_id + _SEQUENCE.pack(sequence)
        table = context.environment.sessions
        if is_split := context.uses_pieces and len(content) > pieces.WHOLE_BYTES_MAX:
            pieces.write_rows(context.txn.cursor(table), row, content)
        # Earlier releases do not read pieces, so for them the row says that the result is lost.
        context.txn.put(row, _LOST if is_split else content, db=table)
        context.environment.change_answers_bytes(context.txn, len(content))
        context.written_bytes += len(content)
    context.used_sessions.add(session_id)
    context.changed = True


def _has_room(context: WriteContext, session: Session, size_bytes: int) -> bool:
    """Return whether a large result fits within the limits for one session and for all sessions."""
    if sum(session.apart.values()) + size_bytes > SESSION_BYTES_MAX:
        return False
    options = context.environment.options
    limit_bytes = RESULTS_BYTES_MAX if options.replicated else options.max_bytes // STORE_SHARE
    # Use a counter, not the page count, because the page layout differs from node to node.
    return context.environment.answers_bytes(context.txn) + size_bytes <= limit_bytes


def _forget_below(context: WriteContext, session_id: bytes, session: Session, lowest: int) -> None:
    """Drop a session's results below the sequence ``lowest``, which the client has acknowledged."""
    small = session.small
    # Walk whichever is shorter: the acknowledged sequences, or the saved results.
    if lowest - session.lowest <= len(small):
        for sequence in range(session.lowest, lowest):
            small.pop(sequence, None)
    else:
        for sequence in [sequence for sequence in small if sequence < lowest]:
            del small[sequence]
    session.lowest = lowest
    if session.apart:
        _delete_large_results(
            context, session_id, session, [sequence for sequence in session.apart if sequence < lowest]
        )


def _delete_large_results(context: WriteContext, session_id: bytes, session: Session, sequences: Iterable[int]) -> None:
    freed = 0
    for sequence in sequences:
        row = session_id + _SEQUENCE.pack(sequence)
        context.txn.delete(row, db=context.environment.sessions)
        if context.uses_pieces:
            pieces.delete_rows(context.txn, context.environment.sessions, row)
        freed += session.apart.pop(sequence)
    if freed:
        context.environment.change_answers_bytes(context.txn, -freed)


def _replay_result(context: WriteContext, session_id: bytes, session: Session, sequence: int) -> Any:
    """Return a write's saved result, or raise its saved error."""
    result = _read_result(context.txn, context.environment, session_id, session, sequence)
    if isinstance(result, LocalError):
        raise result
    return result


def _read_result(txn: Any, environment: Any, session_id: bytes, session: Session, sequence: int) -> Any:
    content = session.small[sequence][_SMALL.size :]
    if sequence in session.apart:
        row = session_id + _SEQUENCE.pack(sequence)
        table = environment.sessions
        content = pieces.read_rows(txn, table, row, session.apart[sequence]) or txn.get(row, db=table)
    if content == _LOST:
        raise UnknownOutcome(
            "The write was applied, but its reply was lost and is too large to be sent again. Read the keys to see the result."
        )
    return decode(content)


# ------------------------------------------------------------------------------------------------------- results

_FLOAT = struct.Struct("<d")
_LENGTH = struct.Struct("<I")
_CONSTANTS: Final[dict[Any, bytes]] = {None: b"N", True: b"T", False: b"F"}


def encode(result: Any) -> bytes:
    """Encode an operation's result or a :class:`LocalError` as a letter for its type, followed by its content."""
    kind = type(result)
    if result is None or kind is bool:
        return _CONSTANTS[result]
    if isinstance(result, int):
        return b"i%d" % result
    if isinstance(result, bytes):
        return b"b" + result
    if isinstance(result, str):
        return b"s" + result.encode("utf-8", "surrogatepass")
    if kind is float:
        return b"f" + _FLOAT.pack(result)
    if isinstance(result, LocalError):
        return b"e" + _encode_parts([result.code, str(result)])
    if kind is dict:
        keys_and_values = [part for item in result.items() for part in item]
        return b"d" + _encode_parts(keys_and_values)
    letter = b"t" if kind is tuple else b"l"
    return letter + _encode_parts(result)


def _encode_parts(parts: Iterable[Any]) -> bytes:
    """Encode several results, each after its length."""
    framed: list[bytes] = []
    for part in parts:
        encoded = encode(part)
        framed.append(_LENGTH.pack(len(encoded)))
        framed.append(encoded)
    return b"".join(framed)


def decode(content: bytes) -> Any:
    """Decode the output of :func:`encode`."""
    letter, body = content[:1], content[1:]
    if letter in _SCALAR_DECODERS:
        return _SCALAR_DECODERS[letter](body)
    # An error, dict, tuple or list: each of its parts follows its length.
    parts = []
    offset = 0
    while offset < len(body):
        end = offset + _LENGTH.size + _LENGTH.unpack_from(body, offset)[0]
        parts.append(decode(body[offset + _LENGTH.size : end]))
        offset = end
    if letter == b"e":
        return error_from_code(*parts)
    if letter == b"d":
        return dict(zip(parts[::2], parts[1::2], strict=True))
    return tuple(parts) if letter == b"t" else parts


_SCALAR_DECODERS: Final[dict[bytes, Callable[[bytes], Any]]] = {
    b"N": lambda rest: None,
    b"T": lambda rest: True,
    b"F": lambda rest: False,
    b"i": int,
    b"b": bytes,
    b"s": lambda rest: rest.decode("utf-8", "surrogatepass"),
    b"f": lambda rest: _FLOAT.unpack(rest)[0],
}
