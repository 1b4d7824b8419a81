"""Load dumps of key-value models: read their objects, and store them in blocks."""

import codecs
import contextlib
import io
import json
import re
from collections import Counter
from collections.abc import Iterator
from itertools import chain, groupby, islice
from typing import Any, BinaryIO, Final, NamedTuple

from django_keyspace.exceptions import InvalidArgument, KeyspaceError
from django_keyspace.kv import signals
from django_keyspace.kv.access.choice import access_to
from django_keyspace.kv.upkeep.dump import EXPIRED, KEPT, LOADED, Dumped, any_is_stored, read_object, store
from django_keyspace.kv.writes import bulk_writes
from django_keyspace.kv.writes.ids import raise_sequence
from django_keyspace.tools.transfer.compressed_files import COMPRESSED_STARTS

BLOCK_OBJECTS: Final = 500
BLOCK_BYTES: Final = 1024 * 1024
_SEPARATORS: Final = re.compile(r"[\s,]*")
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
    """Yield the objects of a file of JSON lines, or of the list that ``dumpdata`` writes, with or without an indent.

    The first line that is not blank tells the format.

    Raises:
        InvalidArgument: the file is compressed or not UTF-8, or a list is not JSON.
    """
    reader = io.BufferedReader(stream) if isinstance(stream, io.RawIOBase) else stream
    first_line = reader.readline()
    first_line_number = 1
    if first_line.startswith(COMPRESSED_STARTS):
        raise InvalidArgument("it is compressed. Unpack it first.")
    first_line = first_line.removeprefix(_UTF8_MARK)
    while first_line.isspace():
        first_line = reader.readline()
        first_line_number = first_line_number + 1
    if wide_encoding := _WIDE_ENCODING.match(json.detect_encoding(first_line)):
        raise InvalidArgument(
            f"it is not UTF-8 but {wide_encoding[0].upper()}, as some editors and PowerShell write it. "
            "Save it as UTF-8."
        )
    if first_line.lstrip().startswith(b"["):
        yield from _entries_of_list(first_line, reader, first_line_number)
        return
    for number, line in enumerate(chain([first_line], reader), first_line_number):
        if line and not line.isspace():
            yield Entry(number, f"line {number:,}", line)


def _entries_of_list(first_line: bytes, stream: BinaryIO, line_number: int) -> Iterator[Entry]:
    """Yield the objects of a JSON list, without holding all of them in memory.

    Objects are parsed from a buffer, which is refilled whenever it does not hold a complete one.

    Arguments:
        first_line: the line with the opening bracket. The rest of the list is still in ``stream``.
        line_number: the number of that line. It then follows the start of the buffer, for errors.
    Raises:
        InvalidArgument: the list is not UTF-8 or not JSON, or more data follows it.
    """
    decoder = json.JSONDecoder()
    utf8 = codecs.getincrementaldecoder("utf-8")()
    buffer = ""
    position = 0
    objects_read = 0
    new_bytes = first_line.partition(b"[")[2]
    while True:
        # Drop the text that has been parsed, and append the new text.
        if new_bytes:
            line_number += buffer.count("\n", 0, position)
            buffer = buffer[position:]
            position = 0
            try:
                buffer = buffer + utf8.decode(new_bytes)
                new_bytes = b""
            except UnicodeDecodeError as error:
                line_number += buffer.count("\n") + error.object.count(b"\n", 0, error.start)
                raise InvalidArgument(
                    f"it is not UTF-8: line {line_number:,} has the byte {error.object[error.start]:#04x}. "
                    "Save it as UTF-8."
                ) from error
        # Skip the commas and whitespace between objects.
        position = _SEPARATORS.match(buffer, position).end()  # type: ignore[union-attr]
        if buffer.startswith("]", position):
            break
        try:
            content, position = decoder.raw_decode(buffer, position)
        except (ValueError, RecursionError) as error:
            # The object may just be incomplete. Doubling the unparsed text keeps the attempts few for a large one.
            if new_bytes := stream.read(max(len(buffer) - position, _READ_BYTES)):
                continue
            reason = (
                f"{error.msg} (line {line_number + error.lineno - 1:,})"
                if isinstance(error, json.JSONDecodeError)
                else error
            )
            raise InvalidArgument(f"object {objects_read + 1:,} is not valid JSON: {reason}.") from error
        objects_read += 1
        yield Entry(objects_read, f"object {objects_read:,}", content)
    # Only whitespace may follow the closing bracket, in the buffer and in the rest of the stream.
    if buffer[position + 1 :].strip() or any(map(bytes.strip, stream)):
        line_number += buffer.count("\n", 0, position)
        raise InvalidArgument(
            f"there is extra data after the list that ends in line {line_number:,}. "
            "Remove it, or give each list its own file."
        )


def would_replace(stream: BinaryIO, using: str | None, ignore_unknown: bool) -> bool:
    """Return whether a file has an object that is stored already. This changes nothing."""
    for _, items in groupby(_valid_objects(stream, using, ignore_unknown), lambda item: item.storage):
        while block := list(islice(items, BLOCK_OBJECTS)):
            if any_is_stored(block):
                return True
    return False


def _valid_objects(stream: BinaryIO, using: str | None, ignore_unknown: bool) -> Iterator[Dumped]:
    """Yield a file's objects up to the first invalid one. The load stops there too, and reports it."""
    with contextlib.suppress(KeyspaceError):
        for entry in entries_of(stream):
            yield read_object(entry.content, using=using, ignore_unknown=ignore_unknown)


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
        self._waiting_bytes = 0
        self.tally: Counter[str] = Counter()
        self.unknown: Counter[str] = Counter()
        self.done = 0

    def add(self, entry: Entry) -> bool:
        """Queue an object, and store the queue once it is full. Returns True if a block was stored.

        Raises:
            InvalidEntry: this object or an earlier one cannot be stored.
        """
        try:
            item = read_object(entry.content, using=self._using, ignore_unknown=self._ignore_unknown)
            # The dump records the model's last automatic id, so that the ids of deleted objects are not used again.
            if item.last_id:
                item.storage._run(raise_sequence(item.storage, item.last_id))
        except KeyspaceError as error:
            self.flush()
            raise InvalidEntry(entry, error) from error
        has_flushed = False
        # A block holds the objects of one model and alias.
        if self._waiting:
            _, first_item = self._waiting[0]
            if first_item.storage is not item.storage:
                has_flushed = self.flush()
        self._waiting.append((entry, item))
        # The size of an object from a JSON list is unknown, so it counts as an even share of a block.
        self._waiting_bytes += len(entry.content) if isinstance(entry.content, bytes) else BLOCK_BYTES // BLOCK_OBJECTS
        if len(self._waiting) >= BLOCK_OBJECTS or self._waiting_bytes >= BLOCK_BYTES:
            return self.flush()
        return has_flushed

    def flush(self) -> bool:
        """Store the queued objects: as one block if possible, otherwise one by one. Returns False if there were none.

        Raises:
            InvalidEntry: one of the objects cannot be stored.
        """
        queued = self._waiting
        self._waiting = []
        self._waiting_bytes = 0
        if not queued:
            return False
        unexpired = [item for _, item in queued if not item.has_expired]
        # Noted beforehand, because _store_block() may assign automatic ids even if it then fails.
        without_id = {entry.number for entry, item in queued if not item.obj._is_pk_set() and not item.has_natural_key}
        stored_count = self._store_block(unexpired) if unexpired else 0
        # None means that the block failed, or that the objects cannot be stored in bulk.
        if stored_count is None:
            for entry, item in queued:
                self._store_one(entry, item, had_no_id=entry.number in without_id)
        else:
            # The objects that a block did not store exist already, and were kept.
            self.tally.update(
                {LOADED: stored_count, KEPT: len(unexpired) - stored_count, EXPIRED: len(queued) - len(unexpired)}
            )
        for _, item in queued:
            self.unknown.update(f"{item.storage.meta.label}.{name}" for name in item.unknown)
        last_entry, _ = queued[-1]
        self.done = last_entry.number
        return True

    def _store_block(self, items: list[Dumped]) -> int | None:
        """Store objects of one model in bulk. Returns how many were stored, or None to store them one by one."""
        storage = items[0].storage
        # A bulk write sends no signals.
        if signals.pre_save.has_listeners(storage.model) or signals.post_save.has_listeners(storage.model):
            return None
        # A natural key may be that of an earlier object in the block.
        if any(item.has_natural_key for item in items):
            return None
        steps = bulk_writes.load(access_to(storage), [(item.obj, item.timeout) for item in items], self._keep_existing)
        try:
            return storage._run(steps)
        except KeyspaceError:
            return None  # storing them one by one will show which object fails

    def _store_one(self, entry: Entry, item: Dumped, *, had_no_id: bool) -> None:
        """Store one object, and count the outcome. ``had_no_id`` says that the file gave it no primary key."""
        if item.has_expired:
            self.tally[EXPIRED] += 1
            return
        try:
            outcome = store(item, keep_existing=self._keep_existing)
        except KeyspaceError as error:
            raise InvalidEntry(entry, error) from error
        # If an object that came without an id exists already, the failed block has stored it.
        self.tally[LOADED if had_no_id else outcome] += 1
