"""Splits a batch of Keyspace commands into operations of bounded size.

A batch is not atomic. If a piece's reply is lost, that piece may or may not have been applied, and later pieces are not sent.
No command is applied twice.
"""

from __future__ import annotations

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
_RETURNS: Final = frozenset(name for name, row in OPERATIONS.items() if row.writes and row.bounds.returns == "records")
"""Writes whose answers contain the old value, which may be large."""
_COMPRESSED_BYTES_MIN: Final = 8
"""No compressed payload is shorter."""

Execute = Callable[..., Any]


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
    answers: list[Any] = []
    try:
        for piece in _pieces(execute, calls, reads):
            _do(execute, piece, reads, database, answers)
    except KeyspaceError as error:
        answers += [error] * (len(calls) - len(answers))
        return answers, error
    return answers, None


def is_pair(call: Call) -> bool:
    """Return True if a command is a ``set`` given as a pair of key and value."""
    return type(call[0]) is bytes


def _pieces(execute: Execute, calls: Sequence[Call], reads: bool) -> Iterator[Sequence[Call]]:
    names = {call[0] if type(call[0]) is str else "" for call in calls}  # pairs have no name
    for begin in range(0, len(calls), PIECE_CALLS):
        piece = calls[begin : begin + PIECE_CALLS]
        if reads:
            yield piece
        else:
            yield from _fitting(piece, _sizes(execute, piece, names))


def _sent_bytes(call: Call) -> int:
    if not is_pair(call):
        return payload_bytes_of(call)
    _, (_, _, payload) = call
    return len(payload)


def _sizes(execute: Execute, piece: Sequence[Call], names: Set[str]) -> Sequence[int]:
    """Estimate the bytes that each write sends and receives."""
    if names == {""}:
        sizes = [len(payload) for _, (_, _, payload) in piece]
    else:
        sizes = [_sent_bytes(call) for call in piece]
    if names & _RETURNS:
        returning = [index for index, call in enumerate(piece) if call[0] in _RETURNS]
        lengths = [("length", piece[index][1], key_of(piece[index])) for index in returning]
        for index, (_, length) in zip(returning, execute("batch", lengths) if lengths else (), strict=True):
            length = length if type(length) is int else 0  # a missing key, or the error for a collection
            sizes[index] += length
            match piece[index]:
                case "cas", _, (_, _, _, expected), _, _ if _COMPRESSED_BYTES_MIN <= length < len(expected):
                    # Perhaps compressed: send it alone, so that execute_write() can compare it.
                    sizes[index] += PIECE_BYTES
    return sizes


def _fitting(piece: Sequence[Call], sizes: Sequence[int]) -> Iterator[Sequence[Call]]:
    """Split a piece into parts that are small enough."""
    if len(piece) > 1 and sum(sizes) > PIECE_BYTES:
        half = len(piece) // 2
        yield from _fitting(piece[:half], sizes[:half])
        yield from _fitting(piece[half:], sizes[half:])
    else:
        yield piece


def _do(execute: Execute, piece: Sequence[Call], reads: bool, database: int, answers: list[Any]) -> None:
    """Run a piece, and append its answers. Raises if any part was not answered."""
    try:
        if reads:
            _, read_database, _ = piece[0]
            answers += execute("get_many", read_database, [key for _, _, key in piece])
        else:
            answers += _write(execute, piece, database)
        return
    except (LocalError, NoSpace) as error:
        if len(piece) == 1 or not _may_help_to_split(piece, error):
            answers += [error] * len(piece)
            return
    half = len(piece) // 2
    _do(execute, piece[:half], reads, database, answers)
    _do(execute, piece[half:], reads, database, answers)


def _may_help_to_split(piece: Sequence[Call], error: KeyspaceError) -> bool:
    """Return True if a piece that had no effect can be split. Raises UnknownOutcome if it may have had an effect."""
    if isinstance(error, NoSpace):
        all_need_space = all(is_pair(call) or OPERATIONS[call[0]].grows for call in piece)
        return not all_need_space
    if isinstance(error, ValueTooLarge) and any(call[0] in _RETURNS for call in piece):
        raise UnknownOutcome(
            f"The reply to {len(piece)} commands was too large. They may have been applied. Use smaller batches."
        ) from error
    # The node refused the piece as a whole, or its reply does not fit into one frame.
    return isinstance(error, InvalidArgument)


def _write(execute: Execute, piece: Sequence[Call], database: int) -> list[Any]:
    """Run writes in order, merging consecutive sets into one operation."""
    if {type(call[0]) for call in piece} == {bytes}:
        return [execute("set_many", database, piece, None)] * len(piece)
    runs: list[tuple[Call, int]] = []
    for is_set, group in groupby(piece, key=_is_set):
        calls = list(group)
        if is_set:
            pairs = [call if is_pair(call) else call[2:4] for call in calls]
            runs.append((("set_many", database, pairs, None), len(calls)))
        else:
            runs += [(call, 1) for call in calls]
    if len(runs) == 1:
        call, length = runs[0]
        return [execute(*call)] * length
    answers: list[Any] = []
    results = execute("batch", [call for call, _ in runs])
    for (_, length), (word, result) in zip(runs, results, strict=True):
        answers += [result if word == OK else error_from_code(word, result)] * length
    return answers


def _is_set(call: Call) -> bool:
    return is_pair(call) or bool(call[0] == "set")
