"""Load dumps of key-value models: read their objects, and store them in blocks."""

from __future__ import annotations

import codecs
import io
import json
import re
from collections import Counter
from collections.abc import Iterator
from itertools import chain
from typing import Any, BinaryIO, Final, NamedTuple

from django_keyspace.exceptions import InvalidArgument, KeyspaceError
from django_keyspace.kv import signals
from django_keyspace.kv.dump import EXPIRED, KEPT, LOADED, Dumped, read_object, store
from django_keyspace.kv.persistence import bulk_writes
from django_keyspace.management.transfer.compressed_files import COMPRESSED_STARTS

BLOCK_OBJECTS: Final = 500
BLOCK_BYTES: Final = 1024 * 1024
_SPACE: Final = re.compile(r"[\s,]*")
_READ_BYTES: Final = 2**16
_UTF8_MARK: Final = b"\xef\xbb\xbf"
_WIDE_ENCODING: Final = re.compile(r"utf-(16|32)")


class Entry(NamedTuple):
    """One object in a file.

    Attributes:
        number: its line, or its position in a JSON list.
        place: the same for messages, such as ``line 7``.
        content: a line of JSON, or what was read from a list.
    """

    number: int
    place: str
    content: bytes | dict[str, Any]


def entries_of(stream: BinaryIO) -> Iterator[Entry]:
    """Read JSON lines, or the list that ``dumpdata`` writes, with or without an indent.

    Raises:
        InvalidArgument: the file is not UTF-8, or a list is not JSON.
    """
    reader = io.BufferedReader(stream) if isinstance(stream, io.RawIOBase) else stream
    first = reader.readline()
    start = 1
    if first.startswith(COMPRESSED_STARTS):
        raise InvalidArgument("it is compressed. Unpack it first.")
    first = first.removeprefix(_UTF8_MARK)
    while first.isspace():
        first = reader.readline()
        start = start + 1
    if wide := _WIDE_ENCODING.match(json.detect_encoding(first)):
        raise InvalidArgument(
            f"it is not UTF-8 but {wide[0].upper()}, as some editors and PowerShell write it. Save it as UTF-8."
        )
    if first.lstrip().startswith(b"["):
        yield from _listed(first, reader, start)
        return
    for number, line in enumerate(chain([first], reader), start):
        if line and not line.isspace():
            yield Entry(number, f"line {number:,}", line)


def _listed(first: bytes, stream: BinaryIO, line: int) -> Iterator[Entry]:
    """Read the objects of a JSON list that begins in a line, of which only some are in memory at a time."""
    decoder = json.JSONDecoder()
    utf8 = codecs.getincrementaldecoder("utf-8")()
    buffer = ""
    position = 0
    number = 0
    more = first.partition(b"[")[2]
    while True:
        if more:
            line += buffer.count("\n", 0, position)
            buffer = buffer[position:]
            position = 0
            try:
                buffer = buffer + utf8.decode(more)
                more = b""
            except UnicodeDecodeError as error:
                line += buffer.count("\n") + error.object.count(b"\n", 0, error.start)
                raise InvalidArgument(
                    f"it is not UTF-8: line {line:,} has the byte {error.object[error.start]:#04x}. Save it as UTF-8."
                ) from error
        position = _SPACE.match(buffer, position).end()  # type: ignore[union-attr]
        if buffer.startswith("]", position):
            break
        try:
            content, position = decoder.raw_decode(buffer, position)
        except (ValueError, RecursionError) as error:
            if more := stream.read(max(len(buffer) - position, _READ_BYTES)):
                continue
            why = (
                f"{error.msg} (line {line + error.lineno - 1:,})" if isinstance(error, json.JSONDecodeError) else error
            )
            raise InvalidArgument(f"object {number + 1:,} is not valid JSON: {why}.") from error
        number += 1
        yield Entry(number, f"object {number:,}", content)
    if buffer[position + 1 :].strip() or any(map(bytes.strip, stream)):
        line += buffer.count("\n", 0, position)
        raise InvalidArgument(
            f"there is extra data after the list that ends in line {line:,}. Remove it, or give each list its own file."
        )


class InvalidEntry(Exception):
    """An object cannot be stored. The objects before it were stored.

    Arguments:
        entry: the object's entry in the file.
        error: the reason.
    """

    def __init__(self, entry: Entry, error: KeyspaceError) -> None:
        super().__init__(str(error))
        self.entry = entry
        self.error = error


class Loader:
    """Stores objects in blocks, in their order.

    Arguments:
        using: an alias; None for each model's own.
        keep_existing: skip objects that already exist.
        ignore_unknown: leave out every field that a model does not have.

    Attributes:
        tally: the number of objects with each outcome.
        unknown: how many objects had a field that their model does not have, by model and field name.
        done: number of the last entry that is stored.
    """

    def __init__(self, using: str | None, *, keep_existing: bool = False, ignore_unknown: bool = False) -> None:
        self._using = using
        self._keep_existing = keep_existing
        self._ignore_unknown = ignore_unknown
        self._waiting: list[tuple[Entry, Dumped]] = []
        self._bytes = 0
        self.tally: Counter[str] = Counter()
        self.unknown: Counter[str] = Counter()
        self.done = 0

    def add(self, entry: Entry) -> bool:
        """Queue an object. Returns True if that caused a block to be stored.

        Raises:
            InvalidEntry: this object or an earlier one cannot be stored.
        """
        try:
            item = read_object(entry.content, using=self._using, ignore_unknown=self._ignore_unknown)
            if item.last_id:
                item.storage._run(item.storage.raise_sequence(item.last_id))
        except KeyspaceError as error:
            self.flush()
            raise InvalidEntry(entry, error) from error
        stored = False
        if self._waiting:
            _, first_item = self._waiting[0]
            if first_item.storage is not item.storage:
                stored = self.flush()
        self._waiting.append((entry, item))
        self._bytes += len(entry.content) if isinstance(entry.content, bytes) else BLOCK_BYTES // BLOCK_OBJECTS
        if len(self._waiting) >= BLOCK_OBJECTS or self._bytes >= BLOCK_BYTES:
            return self.flush()
        return stored

    def flush(self) -> bool:
        """Store the queued objects. Returns False if there were none.

        Raises:
            InvalidEntry: one of the objects cannot be stored.
        """
        waiting = self._waiting
        self._waiting = []
        self._bytes = 0
        if not waiting:
            return False
        alive = [item for _, item in waiting if not item.has_expired]
        without_id = {entry.number for entry, item in waiting if not item.obj._is_pk_set()}
        stored = self._store_block(alive) if alive else 0
        if stored is None:
            for entry, item in waiting:
                self._store_one(entry, item, is_new=entry.number in without_id)
        else:
            self.tally.update({LOADED: stored, KEPT: len(alive) - stored, EXPIRED: len(waiting) - len(alive)})
        for _, item in waiting:
            self.unknown.update(f"{item.storage.meta.label}.{name}" for name in item.unknown)
        last_entry, _ = waiting[-1]
        self.done = last_entry.number
        return True

    def _store_block(self, items: list[Dumped]) -> int | None:
        storage = items[0].storage
        if signals.pre_save.has_listeners(storage.model) or signals.post_save.has_listeners(storage.model):
            return None
        steps = bulk_writes.load(storage, [(item.obj, item.timeout) for item in items], self._keep_existing)
        try:
            return storage._run(steps)
        except KeyspaceError:
            return None  # storing them one by one will show which object fails

    def _store_one(self, entry: Entry, item: Dumped, *, is_new: bool) -> None:
        if item.has_expired:
            self.tally[EXPIRED] += 1
            return
        try:
            outcome = store(item, keep_existing=self._keep_existing)
        except KeyspaceError as error:
            raise InvalidEntry(entry, error) from error
        # If an object that came without an id exists already, the failed block has stored it.
        self.tally[LOADED if is_new else outcome] += 1
