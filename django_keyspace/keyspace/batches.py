"""Splits a batch of Keyspace commands into *pieces* of bounded size, and sends each piece as one operation.

A command is a *call*, the tuple ``(name, database, *arguments)``. To save time, a ``set`` may instead be just a *pair*,
``(key, value)``. A value is ``(type, flags, payload)``.

A batch is not atomic. If a piece's reply is lost, that piece may or may not have been applied, and later pieces are not sent.
No command is applied twice.
"""

from collections.abc import Callable, Iterator, Sequence, Set
from itertools import groupby
from typing import Any, Final

from django_keyspace.exceptions import (
    InvalidArgument,
    KeyspaceError,
    LocalError,
    NoSpace,
    UnknownOutcome,
    ValueTooLarge,
    error_from_code,
)
from django_keyspace.keyspace.commands import key_of
from django_keyspace.operations import OPERATIONS, Call, payload_bytes_of
from django_keyspace.protocol.frames import OK

PIECE_CALLS: Final = 2_000
PIECE_BYTES: Final = 4 * 1024 * 1024
_WRITES_RETURNING_RECORDS: Final = frozenset(
    name for name, row in OPERATIONS.items() if row.writes and row.bounds.returns == "records"
)
"""Writes whose replies contain the old value, which may be large."""
_COMPRESSED_BYTES_MIN: Final = 8
"""No compressed payload is shorter."""

type Execute = Callable[..., Any]


def submit(
    execute: Execute, calls: Sequence[Call], reads: bool, database: int = 0
) -> tuple[list[Any], KeyspaceError | None]:
    """Carry out a batch.

    Arguments:
        execute: executes one operation.
        calls: the commands as operations: all of them ``get``, or all of them writes. For a ``set`` its pair of key and
            value is enough.
        database: the database of the pairs.
        reads: True if the calls are reads.
    Returns:
        The result or error of each command, and the error that stopped the batch, if any.
    """
    results: list[Any] = []
    try:
        for piece in _split_into_pieces(execute, calls, reads):
            _run_piece(execute, piece, reads, database, results)
    except KeyspaceError as error:
        results += [error] * (len(calls) - len(results))
        return results, error
    return results, None


def is_pair(call: Call) -> bool:
    """Return True if a command is a ``set`` given as a pair of key and value."""
    return type(call[0]) is bytes


def _split_into_pieces(execute: Execute, calls: Sequence[Call], reads: bool) -> Iterator[Sequence[Call]]:
    """Yield the pieces of a batch in order.

    All are limited in their number of calls, and pieces of writes also in bytes.
    """
    names = {call[0] if type(call[0]) is str else "" for call in calls}  # pairs have no name
    for start in range(0, len(calls), PIECE_CALLS):
        piece = calls[start : start + PIECE_CALLS]
        if reads:
            yield piece
        else:
            yield from _split_by_size(piece, _estimate_sizes(execute, piece, names))


def _sent_bytes(call: Call) -> int:
    if not is_pair(call):
        return payload_bytes_of(call)
    _, (_, _, payload) = call
    return len(payload)


def _estimate_sizes(execute: Execute, piece: Sequence[Call], names: Set[str]) -> Sequence[int]:
    """Estimate the bytes that each write of a piece sends and receives.

    ``names`` holds the names of all operations in the batch, with ``""`` for pairs. Some writes, such as ``remove``,
    return the stored record. For those, this asks the store for the current lengths.
    """
    if names == {""}:
        # Fast path: only pairs, which need no function call each.
        sizes = [len(payload) for _, (_, _, payload) in piece]
    else:
        sizes = [_sent_bytes(call) for call in piece]
    if names & _WRITES_RETURNING_RECORDS:
        returning_indexes = [index for index, call in enumerate(piece) if call[0] in _WRITES_RETURNING_RECORDS]
        length_calls = [("length", piece[index][1], key_of(piece[index])) for index in returning_indexes]
        for index, (_, length) in zip(
            returning_indexes, execute("batch", length_calls) if length_calls else (), strict=True
        ):
            # There is no length for a missing key, nor for a collection, whose result is an error.
            length = length if type(length) is int else 0
            sizes[index] += length
            match piece[index]:
                case "cas", _, (_, _, _, expected), _, _ if _COMPRESSED_BYTES_MIN <= length < len(expected):
                    # This cas expects a payload. A stored value that is shorter may be the compressed form of that
                    # payload. execute_write() decompresses and compares it only for a cas that is sent alone, so claim
                    # a whole piece.
                    sizes[index] += PIECE_BYTES
    return sizes


def _split_by_size(piece: Sequence[Call], sizes: Sequence[int]) -> Iterator[Sequence[Call]]:
    """Split a piece into parts that are small enough."""
    if len(piece) > 1 and sum(sizes) > PIECE_BYTES:
        half = len(piece) // 2
        yield from _split_by_size(piece[:half], sizes[:half])
        yield from _split_by_size(piece[half:], sizes[half:])
    else:
        yield piece


def _run_piece(execute: Execute, piece: Sequence[Call], reads: bool, database: int, results: list[Any]) -> None:
    """Run a piece, and append the result or error of each command to ``results``.

    If the piece is refused as a whole, its halves are tried in turn where that may help, so that one command does not
    fail the others. Other errors, such as a lost connection, are raised and stop the batch.
    """
    try:
        if reads:
            # Each read is ("get", database, key), and all use the same database.
            _, read_database, _ = piece[0]
            results += execute("get_many", read_database, [key for _, _, key in piece])
        else:
            results += _run_writes(execute, piece, database)
        return
    except (LocalError, NoSpace) as error:
        if len(piece) == 1 or not _may_help_to_split(piece, error):
            results += [error] * len(piece)
            return
    half = len(piece) // 2
    _run_piece(execute, piece[:half], reads, database, results)
    _run_piece(execute, piece[half:], reads, database, results)


def _may_help_to_split(piece: Sequence[Call], error: KeyspaceError) -> bool:
    """Return True if parts of a refused piece may succeed.

    Raises :class:`UnknownOutcome` if it may have had an effect.
    """
    if isinstance(error, NoSpace):
        # A full store still accepts writes that need no space, such as deletes.
        all_need_space = all(is_pair(call) or OPERATIONS[call[0]].grows for call in piece)
        return not all_need_space
    if isinstance(error, ValueTooLarge) and any(call[0] in _WRITES_RETURNING_RECORDS for call in piece):
        raise UnknownOutcome(
            f"The reply to {len(piece)} commands was too large. They may have been applied. Use smaller batches."
        ) from error
    # The node refused the piece as a whole, or its reply does not fit into one frame.
    return isinstance(error, InvalidArgument)


def _run_writes(execute: Execute, piece: Sequence[Call], database: int) -> list[Any]:
    """Run writes in order, and return the result or error of each.

    Consecutive sets are merged into one ``set_many``, whose result counts for each of them.
    """
    if {type(call[0]) for call in piece} == {bytes}:
        # Fast path: the piece holds only pairs.
        return [execute("set_many", database, piece, None)] * len(piece)
    # Each operation to send, and the number of commands that it stands for.
    operations: list[tuple[Call, int]] = []
    for is_set, group in groupby(piece, key=_is_set):
        calls = list(group)
        if is_set:
            # A full call is ("set", database, key, value, ...).
            pairs = [call if is_pair(call) else call[2:4] for call in calls]
            operations.append((("set_many", database, pairs, None), len(calls)))
        else:
            operations += [(call, 1) for call in calls]
    if len(operations) == 1:
        call, command_count = operations[0]
        return [execute(*call)] * command_count
    results: list[Any] = []
    replies = execute("batch", [call for call, _ in operations])
    for (_, command_count), (status, result) in zip(operations, replies, strict=True):
        results += [result if status == OK else error_from_code(status, result)] * command_count
    return results


def _is_set(call: Call) -> bool:
    return is_pair(call) or bool(call[0] == "set")
