"""Reads and writes raw records in pages, in a folder, a node or a cluster.

A *record* is a value as the store holds it: a header with its type, flags and deadline, and then the payload. A *row*
is a key with its record. A *call* is a tuple of an operation's name and arguments: see
``docs/internals/operations.md``.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Final

from django.core.management.base import CommandError

from django_keyspace.exceptions import DamagedStore, KeyspaceError, NoSpace, error_from_code
from django_keyspace.operations import PAGE_ROWS_MAX, Call, payload_bytes_of
from django_keyspace.operations.range_scans import RangeScan
from django_keyspace.store.records.record import (
    FLAGS_AT,
    HEADER_BYTES,
    Flag,
    ValueType,
    payload_of,
    unchanged,
    unpack_header,
)
from django_keyspace.store.records.tag_records import RESERVED_PREFIX, UNCOUNTED_KEY, is_tagged
from django_keyspace.tools.output.tables import counted, plain

BATCH_BYTES_MAX: Final = 1024 * 1024
_OVERLAID: Final = int(Flag.OVERLAID)

type Advance = Callable[[int], None]
type Execute = Callable[..., Any]
"""Runs an operation: ``execute(name, *arguments)``."""


@dataclass(frozen=True, slots=True)
class Database:
    """One numbered database of a store, or its models."""

    execute: Execute
    number: int

    def get(self, key: bytes) -> bytes | None:
        """Return the record of a key."""
        record: bytes | None = self.execute("get", self.number, key)
        return record

    def existing(self, keys: Sequence[bytes]) -> set[bytes]:
        """Return the keys that have a record. This does not change the hit ratio."""
        return set(self.records(keys))

    def records(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the records of the keys that have one. This does not change the hit ratio."""
        records = self.execute("get_many", self.number, [*keys, UNCOUNTED_KEY]) if keys else []
        return {key: record for key, record in zip(keys, records, strict=False) if record is not None}

    def has_prefix(self, prefix: bytes) -> bool:
        """Return True if a key begins with the prefix."""
        scan = RangeScan(self.number, prefix, limit=1)
        return any(scan.take(self.execute(*call)) for call in scan)

    def pages(self, prefix: bytes = b"") -> Iterator[list[tuple[bytes, bytes]]]:
        """Yield pages of ``(key, record)`` with a prefix, in order."""
        scan = RangeScan(self.number, prefix, with_values=True)
        for call in scan:
            if rows := scan.take(self.execute(*call)):
                yield rows

    def rows(self, prefix: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield each ``(key, record)`` with a prefix, in order."""
        for page in self.pages(prefix):
            yield from page

    def put(
        self, rows: Sequence[tuple[bytes, bytes]], advance: Advance | None = None, *, keeps_existing: bool = False
    ) -> int:
        """Write records that were read elsewhere. See :func:`write_all` for ``advance``.

        Returns:
            How many were left out because their keys exist, with ``keeps_existing``.
        """
        presence = "absent" if keeps_existing else "always"
        calls = [call_for(self.number, key, record, presence) for key, record in rows]
        return write_all(self.execute, calls, advance).count(False)

    def raise_counter(self, key: bytes, minimum: int, flags: int = 0) -> None:
        """Raise a counter to at least a value, creating it with these flags if necessary.

        The compare-and-swap is repeated if another client writes the counter in between.
        """
        while True:
            record = self.get(key)
            if record is not None and int(payload_of(record)) >= minimum:
                return
            if self.execute(
                "cas", self.number, unchanged(key, record), (int(ValueType.INTEGER), flags, b"%d" % minimum), None
            )[0]:
                return


def is_lease(record: bytes) -> bool:
    """Return whether a record is a lock, or another claim that a running process holds."""
    return bool(record[FLAGS_AT] & Flag.LEASE)


def belongs_to_tags(key: bytes, record: bytes) -> bool:
    """Return whether a record is a tag record or a tagged value. A copy could undo an invalidation, so none is made."""
    return key.startswith(RESERVED_PREFIX) or is_tagged(record)


def fingerprint(record: bytes) -> bytes:
    """Return a hash of a record's type, flags, deadline and payload. A copy has another revision, but the same hash."""
    value_type, flags, checksum, _, deadline_ms, _ = unpack_header(record)
    return blake2b(
        b"%d %d %d %d " % (value_type, flags & ~_OVERLAID, checksum, deadline_ms) + record[HEADER_BYTES:],
        digest_size=16,
    ).digest()


def is_surely_equal(source_record: bytes | None, target_record: bytes) -> bool:
    """Return whether two records prove that one is a copy of the other."""
    if not source_record:
        return False
    if source_record[FLAGS_AT] & Flag.PAGED:
        return False  # the record of a large collection is only its root, so equal records prove nothing
    return fingerprint(source_record) == fingerprint(target_record)


def replaced_sentence(records: int, verb: str = "Replaced") -> str:
    """Return the last line of a command that has overwritten records."""
    return f"{verb} {counted(records, 'record')} that existed already. To keep such records, use --keep-existing."


class Omission(str):
    """A warning that durable data has not arrived in the target. It makes the command fail."""


def require_complete(warnings: Iterable[str]) -> None:
    """Raise CommandError if one of a finished command's warnings is an :class:`Omission`."""
    if omissions := [warning for warning in warnings if isinstance(warning, Omission)]:
        raise CommandError(f"The target is incomplete, so keep the source. {plain(omissions[0])}")


def damage_warning(key: bytes, record: bytes) -> str:
    """Return the warning for a record that is not copied."""
    warning = f"The key {key!r:.100} is damaged in the source, and was left out."
    return warning if record[FLAGS_AT] & Flag.EVICTABLE else Omission(warning)


def intact(rows: Iterable[tuple[bytes, bytes]], warnings: list[str]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows that match their checksums, and warn of the others."""
    for key, record in rows:
        try:
            payload_of(record)
        except DamagedStore:
            warnings.append(damage_warning(key, record))
        else:
            yield key, record


def call_for(database: int, key: bytes, record: bytes, presence: str = "always") -> Call:
    """Return the write that recreates a record with its type, flags and deadline. Raises :class:`DamagedStore`."""
    value_type, flags, _, _, deadline_ms, _ = unpack_header(record)
    expire = ("at", deadline_ms) if deadline_ms else None
    return ("set", database, key, (value_type, flags & ~_OVERLAID, payload_of(record)), expire, presence)


def write_all(execute: Execute, calls: Iterable[Call], advance: Advance | None = None) -> list[Any]:
    """Send writes in batches of bounded size, and return their results in order.

    Arguments:
        advance: called with the number of records that each batch of ``set`` or ``cas`` has stored, even if an error follows.
    Raises:
        KeyspaceError: the error of the first refused write; the earlier ones were applied.
    """
    results = []
    batch: list[Call] = []
    size_bytes = 0
    for call in calls:
        call_bytes = payload_bytes_of(call)
        if batch and (size_bytes + call_bytes > BATCH_BYTES_MAX or len(batch) >= PAGE_ROWS_MAX):
            results += _write_batch(execute, batch, advance)
            batch = []
            size_bytes = 0
        batch.append(call)
        size_bytes += call_bytes
    return results + _write_batch(execute, batch, advance) if batch else results


def _write_batch(execute: Execute, calls: Sequence[Call], advance: Advance | None) -> list[Any]:
    """Send one batch for :func:`write_all`, and return its results. If the store has no room for it, send it in halves.

    The store replies to each call with ``("ok", result)``, or with an error's code and message.
    """
    try:
        replies = execute("batch", list(calls))
    except NoSpace:
        if len(calls) == 1:
            raise
        # A store admits a batch by its size, although the records may fit into half-empty pages.
        middle = len(calls) // 2
        first_results = _write_batch(execute, calls[:middle], advance)
        return first_results + _write_batch(execute, calls[middle:], advance)
    if advance:
        # The result of a set says whether it stored the record. That of a cas is (swapped, previous record).
        accepted = [(call[0], result) for call, (code, result) in zip(calls, replies, strict=True) if code == "ok"]
        advance(sum(result[0] if name == "cas" else result for name, result in accepted))
    for call, (code, result) in zip(calls, replies, strict=True):
        if code != "ok":
            error: KeyspaceError = error_from_code(code, result)
            # A call begins with its name, database and key.
            raise type(error)(f"Key {call[2]!r:.100} was not written: {result}")
    return [result for _, result in replies]
