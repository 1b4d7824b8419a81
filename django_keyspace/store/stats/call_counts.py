"""Counts calls by key: in all processes that use a folder while an operator watches it, and for the reports of nodes.

:func:`watch_folder` creates a subfolder in the store's folder, and processes check for it every two seconds. While it
exists, they replace their read functions with counting ones, so counting costs nothing at other times.

Each process counts in its own memory-mapped file. The watcher reads these files twice and takes the difference, so a process
that idles or exits loses no counts. The subfolder also records when the watch ends, in case the watcher is killed.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import struct
from array import array
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import count
from secrets import token_hex
from typing import Any, Final

from django_keyspace._platform import replace_file
from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.exceptions import Overloaded, StorageError
from django_keyspace.operations import BLOCKS, CHANGES, Call, unwrap
from django_keyspace.store.clock import wall_ms
from django_keyspace.store.files.closed_descriptors import map_file
from django_keyspace.store.files.disk_space import create_with_room
from django_keyspace.store.files.file_ownership import create_file, ignore_os_errors, make_folders
from django_keyspace.store.queries import READS
from django_keyspace.store.stats.size_by_prefix import group_of
from django_keyspace.store.stats.slow_calls import describe

Counts = dict[tuple[int, bytes], list[int]]
"""``[reads, writes]`` by database and key."""

Reads = dict[str, Callable[..., Any]]
"""Reading functions by the operation's name."""

HOTTEST: Final = 1_000
"""The number of most used keys in a report."""
KEYS_MAX: Final = 100_000
"""The maximum number of keys that one process counts."""
WATCH_FOLDER: Final = "keyspace.calls"
_END_FILE: Final = "until"
"""This file's modification time is the end of the watch."""
_LONGEST_S: Final = 600
"""A watch that seems to last longer is from before the wall clock was set back."""
_KEY_HEAD: Final = struct.Struct("=IHH")
"""The header of each key in the ``.keys`` file: the slot of its counts, its database and its length."""


def calls_by_key(call: Any) -> Iterator[tuple[int, bytes, bool]]:
    """Yield the database and key of each record that a call uses, and whether the call may change the record.

    Raises:
        TypeError, ValueError, LookupError: the call is malformed.
    """
    call = unwrap(call)
    name = call[0]
    if name in BLOCKS:
        for inner in call[-1]:
            yield from calls_by_key(inner)
    else:
        database, keys = describe(call)
        for key in keys:
            if type(key) is not bytes or type(database) is not int:
                return
            yield database, key, name in CHANGES


def count_call(counts: Counts, call: Any) -> None:
    """Count the keys of a call from a client. A malformed call is ignored."""
    try:
        for database, key, writes in list(calls_by_key(call)):
            found = counts.get((database, key))
            if found is None and len(counts) < KEYS_MAX:
                found = counts[database, key] = [0, 0]
            if found is not None:
                found[writes] += 1
    except (TypeError, ValueError, LookupError, RecursionError):
        pass


def report(contents: list[dict[str, Any]], counts: Counts) -> list[dict[str, Any]]:
    """Return the report on a store's keys.

    Arguments:
        contents: rows of a survey. They get the ``reads`` and ``writes`` of their prefixes.
        counts: the calls that were counted.
    Returns:
        First ``{"contents": contents}``, then a row for each of the hottest keys.
    """
    groups: dict[tuple[int, bytes], list[int]] = {}
    for (database, key), (reads, writes) in counts.items():
        group = groups.setdefault(group_of(database, key), [0, 0])
        group[0] += reads
        group[1] += writes
    for row in contents:
        row["reads"], row["writes"] = groups.get((row["database"], row["prefix"]), (0, 0))
    hottest = sorted(counts.items(), key=lambda item: -sum(item[1]))[:HOTTEST]
    names = ("database", "key", "reads", "writes")
    return [{"contents": contents}, *(dict(zip(names, (*where, *two), strict=True)) for where, two in hottest)]


# --- The processes that use the folder ------------------------------------------------------------------------------------


class CountingReads(dict[str, Callable[..., Any]]):
    """Replaces ``queries.READS`` in a watched store with functions that also count their calls.

    Arguments:
        folder: the subfolder of the watch.
        end_ns: when it ends.
    Raises:
        OSError: the file for the counts cannot be created.

    Attributes:
        end_ns: distinguishes this watch from a later one.
    """

    def __init__(self, folder: str, end_ns: int) -> None:
        super().__init__({name: partial(self._read, name, read) for name, read in READS.items()})
        self.end_ns = end_ns
        self._path = os.path.join(folder, f"{os.getpid()}-{token_hex(4)}")
        self._places: dict[tuple[int, bytes], int] = {}
        self._numbers = count()
        size_bytes = 2 * 8 * KEYS_MAX
        create_with_room(f"{self._path}.counts", size_bytes)
        with open(f"{self._path}.counts", "r+b") as file:
            self._counts = memoryview(map_file(file.fileno(), size_bytes)).cast("Q")

    def _read(self, name: str, read: Callable[..., Any], txn: Any, store: Any, now_ms: int, *arguments: Any) -> Any:
        self.count((name, *arguments))
        return read(txn, store, now_ms, *arguments)

    def count(self, call: Call) -> None:
        """Count a call of this process. Concurrent threads may lose a few counts, which is harmless."""
        for database, key, writes in calls_by_key(call):
            place = self._places.get((database, key))
            if place is None:
                place = self._add(database, key)
            if place < KEYS_MAX:
                self._counts[2 * place + writes] += 1

    def _add(self, database: int, key: bytes) -> int:
        """Assign a slot to a key. Safe in concurrent threads and in signal handlers."""
        if len(self._places) >= KEYS_MAX:
            return KEYS_MAX
        number = next(self._numbers)
        place = self._places.setdefault((database, key), number)
        if place == number < KEYS_MAX:
            with ignore_os_errors():  # the watch is over, or the disk is full
                descriptor = create_file(f"{self._path}.keys", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
                try:
                    os.write(descriptor, _KEY_HEAD.pack(place, database, len(key)) + key)
                finally:
                    os.close(descriptor)
        return place

    def remove(self) -> None:
        """Delete this process's files, in case the watcher was killed."""
        for kind in ("counts", "keys"):
            with ignore_os_errors():
                os.remove(f"{self._path}.{kind}")


def reads_for(folder: str, reads: Reads) -> Reads:
    """Return the read functions that this process should use now: counting ones while the store is watched.

    Arguments:
        folder: the store's folder.
        reads: the functions that are currently in use.
    """
    path = os.path.join(folder, WATCH_FOLDER)
    end_ns = _end_of_watch(path)
    if isinstance(reads, CountingReads):
        if reads.end_ns == end_ns:
            return reads
        reads.remove()
        reads = READS
    if end_ns:
        with ignore_os_errors():
            return CountingReads(path, end_ns)
    return reads


def count_writes(reads: Reads, calls: Sequence[Call]) -> None:
    """Count this process's writes if the store is watched."""
    if isinstance(reads, CountingReads):
        for call in calls:
            reads.count(call)


def _end_of_watch(path: str) -> int:
    """Return when the watch of a subfolder ends, in nanoseconds since the epoch; 0 if there is none."""
    try:
        end_ns = os.stat(os.path.join(path, _END_FILE)).st_mtime_ns
    except OSError as error:
        reraise_interrupt(error)
        return 0
    return end_ns if 0 < end_ns / 1e9 - wall_ms() / 1000 < _LONGEST_S else 0


# --- The watcher ----------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def watch_folder(folder: str, seconds: float) -> Iterator[Callable[[], Counts]]:
    """Make all processes that use a store count their calls during a ``with`` block.

    Arguments:
        folder: the store's folder.
        seconds: the time after which counting stops if this process is killed.
    Returns:
        A context manager that yields a function, which returns the counts so far. A process starts counting when it notices
        the watch: within two seconds, or at its next call.
    Raises:
        Overloaded: another operator is watching.
        StorageError: the folder cannot be written.
    """
    path = os.path.join(folder, WATCH_FOLDER)
    if _end_of_watch(path):
        raise Overloaded("Another operator is counting the calls of this store. Try again in a moment.")
    try:
        shutil.rmtree(path, ignore_errors=True)  # left by a watcher that was killed
        make_folders(path)
        until = os.path.join(path, _END_FILE)
        os.close(create_file(f"{until}.new", os.O_WRONLY | os.O_CREAT))
        end_s = wall_ms() / 1000 + seconds
        os.utime(f"{until}.new", (end_s, end_s))
        replace_file(f"{until}.new", until)
    except OSError as error:
        raise StorageError(f"Calls cannot be counted in {folder}: {error.strerror}.") from error
    try:
        yield partial(_read_counts, path)
    finally:
        shutil.rmtree(path, ignore_errors=True)


def _read_counts(path: str) -> Counts:
    """Add up the counts of all processes."""
    found: Counts = {}
    for name in os.listdir(path):
        stem, kind = os.path.splitext(os.path.join(path, name))
        if kind == ".keys":
            with (
                contextlib.suppress(OSError, ValueError),
                open(f"{stem}.counts", "rb") as file,
                open(stem + kind, "rb") as keys,
            ):
                _add_counts(found, array("Q", file.read()), keys.read())
    return found


def _add_counts(found: Counts, counts: Sequence[int], keys: bytes) -> None:
    position = 0
    while position + _KEY_HEAD.size <= len(keys):
        place, database, length = _KEY_HEAD.unpack_from(keys, position)
        position += _KEY_HEAD.size + length
        if position <= len(keys) and 2 * place + 1 < len(counts):
            two = found.setdefault((database, keys[position - length : position]), [0, 0])
            two[0] += counts[2 * place]
            two[1] += counts[2 * place + 1]


def between(before: Counts, after: Counts) -> Counts:
    """Return the difference between two readings of the counts."""
    found: Counts = {}
    for where, (reads, writes) in after.items():
        old_reads, old_writes = before.get(where, (0, 0))
        if reads > old_reads or writes > old_writes:
            found[where] = [reads - old_reads, writes - old_writes]
    return found
