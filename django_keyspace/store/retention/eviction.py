"""Chooses the records to evict when a store is full. ``capacity.py`` decides when, and evicts them, before ``apply``.

Expired records go first. Then a hand walks through the records in the order of their keys and takes those that are worth
least: used seldom, or not for a long time, and large for what they bring. A record's worth is compared with that of a sample
from all over the store, so a group of popular keys that lie together stays together. Records that are not evictable and
leases (:attr:`Flag.LEASE`) are never taken.

The choice is handed to the ``evict`` operation as a list of keys. ``MAX_ENTRIES`` is kept here, too: :meth:`Evictor.cull`.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import islice, starmap
from math import log2
from typing import TYPE_CHECKING, Any, Final, cast

from django_keyspace.store.record import Flag, deadline_of, flags_and_revision, unpack_header
from django_keyspace.store.retention.access_frequency import HALF_LIFE, UNKNOWN
from django_keyspace.store.retention.expiry import bucket_of, due_entries

if TYPE_CHECKING:
    from django_keyspace.store.write_transaction import WriteContext

Address = tuple[int, bytes]
Worth = tuple[int, int, int]
"""What a record is worth: from its score (``store/retention/access_frequency.py``) and its size, then its revision,
which is compared with that of the store; and its size."""

ROUND_ADDRESSES_MAX: Final = 250
_EXPIRED_MAX: Final = 250
_STRETCHES_MAX: Final = 32
_BARREN_MAX: Final = 128
"""After so many records that stay, the hand goes on elsewhere, and so often in a round."""
_SAMPLES: Final = 32
_SAMPLE_ROWS: Final = 8
"""The first time, so many records of so many random places are looked at."""
_WORTHS_KEPT: Final = 512
_LOOK_ROUNDS: Final = 8
"""After so many rounds, what is known of the whole store is looked at anew."""
_SCALE: Final = 256
"""Makes whole numbers of logarithms."""
_SHARE: Final = 2
"""Those that are worth least, up to one in so many bytes of the sample, are worth little enough to go."""
_NARROWINGS_MAX: Final = 12
_GOES = int(Flag.EVICTABLE)
_STAYS = int(Flag.LEASE)
_MOVABLE = _GOES | _STAYS
HOST_RANDOM: Final = cast(random.Random, random)
"""The module's own generator, for those who need not be repeatable."""


class Ahead:
    """What writes that are about to be logged will change in the number of records.

    Attributes:
        added: by database, keys that they add, in order.
        gone: records that they delete.
    """

    def __init__(self) -> None:
        self.added: dict[int, dict[bytes, None]] = {}
        self.gone: set[Address] = set()

    def note(self, txn: Any, handle: Any, database: int, keys: Sequence[bytes], chosen: Sequence[Address]) -> None:
        """Note a write of keys, and what is deleted before it."""
        added = self.added[database]
        for address in chosen:
            if address[1] in added:
                del added[address[1]]
            else:
                self.gone.add(address)
        for key in keys:
            if (database, key) in self.gone or txn.get(key, None, handle) is None:
                added[key] = None


class Evictor:
    """Chooses what goes from one store, and remembers how far it came."""

    def __init__(self) -> None:
        self._database = 0
        self._key = b""
        self._numbers: list[int] = []
        self._least: Worth = (UNKNOWN, 0, 0)
        self._stride = self._entries = 1
        self._looked_at = self._revision = self._rounds = 0
        self._worths: deque[Worth] = deque(maxlen=_WORTHS_KEPT)

    def choose(
        self,
        context: WriteContext,
        bytes_to_free: int,
        generator: random.Random = HOST_RANDOM,
        besides: Collection[Address] = (),
        records_max: int = ROUND_ADDRESSES_MAX,
    ) -> dict[Address, int]:
        """Choose evictable records worth about ``bytes_to_free`` bytes.

        Arguments:
            context: the write transaction; it is only read.
            bytes_to_free: how much to free; the list is bounded, so one round may choose less.
            generator: draws the samples.
            besides: chosen before, and still there: not chosen again.
            records_max: how many records at most.
        Returns:
            Addresses ``(database, key)``, with the bytes of pages that each takes, about; empty if there is nothing to evict.
        """
        chosen: dict[Address, int] = {}
        freed = 0
        for source in (_expired, self._walk, _scan):
            if chosen and source is _scan:
                break
            for address, size in source(context, generator):
                if address not in chosen and address not in besides:
                    chosen[address] = size
                    freed += size
                if freed >= bytes_to_free or len(chosen) >= records_max:
                    return chosen
        return chosen

    def cull(
        self,
        context: WriteContext,
        database: int,
        keys: Sequence[bytes],
        records_max: int,
        frequency: int,
        ahead: Ahead | None = None,
    ) -> list[Address]:
        """Choose what a write of keys deletes first, so that a database has at most so many evictable records.

        They are counted without a look at them. Only if they are too many, all are looked at.

        Arguments:
            context: the transaction; it is only read.
            database, keys, records_max, frequency: as for the operation ``cull``.
            ahead: what earlier writes will have changed that the transaction does not see yet.
        """
        added, gone = (ahead.added.setdefault(database, {}), ahead.gone) if ahead is not None else ({}, set())
        txn, handle = context.txn, context.databases[database]
        kept = context.store.kept_records(txn, database) + context.kept.get(database, 0)
        records: int = txn.stat(handle)["entries"] - kept + len(added) - sum(number == database for number, _ in gone)
        chosen: list[Address] = []
        if records + len(keys) > records_max:
            new = sum(
                key not in added and ((database, key) in gone or txn.get(key, None, handle) is None) for key in keys
            )
            if new and records + new > records_max:
                wanted = max(records // frequency if frequency else records, records + new - records_max)
                rows = [
                    key for key in self._ranked(context, database) if key not in added and (database, key) not in gone
                ]
                chosen = [(database, key) for key in [*rows, *added][:wanted]]
        if ahead is not None:
            ahead.note(txn, handle, database, keys, chosen)
        return chosen

    def _ranked(self, context: WriteContext, database: int) -> list[bytes]:
        """Keys of all evictable records of a database: expired ones first, then by what they are worth."""
        self._revision = context.store.read_meta(context.txn).revision
        rows = []
        weigh = self._weigher(context, database)
        for key, record in context.txn.cursor(db=context.databases[database]):
            worth = weigh(key, record)
            if worth is not None:
                (deadline_ms,) = deadline_of(record)
                rows.append((not 0 < deadline_ms <= context.log_time_ms, worth, key))
        rows.sort()
        return [key for _, _, key in rows]

    def _walk(self, context: WriteContext, generator: random.Random) -> Iterator[tuple[Address, int]]:
        """The hand: records that are worth little, from where it stood last time."""
        if self._rounds % _LOOK_ROUNDS == 0 or not self._numbers:
            self._look(context, generator)
        self._rounds += 1
        databases, numbers, least = context.store.databases, self._numbers, self._least
        if not numbers:
            return
        self._revision = context.store.read_meta(context.txn).revision
        seen: list[Worth] = []
        for _ in range(_STRETCHES_MAX):
            if self._database not in numbers:
                self._database, self._key = numbers[0], b""
            cursor = context.txn.cursor(db=databases[self._database])
            weigh = self._weigher(context, self._database)
            barren = 0
            for key, record in cursor if cursor.set_range(self._key or b"\0") else ():
                worth = weigh(key, record)
                barren += 1
                if worth is not None:
                    self._looked_at += 1
                    if self._looked_at % self._stride == 0:
                        self._worths.append(worth)
                    if worth <= least:
                        barren = 0
                        seen.clear()
                        self._key = key
                        yield (self._database, key), context.store.footprint(len(key) + len(record))
                        continue
                    seen.append(worth)
                if barren >= _BARREN_MAX:
                    break
            else:
                self._database, self._key = min((n for n in numbers if n > self._database), default=numbers[0]), b""
            if len(seen) >= min(_BARREN_MAX, self._entries):  # all of these are worth more than what was thought little
                self._worths.extend(seen)
                least = self._least = _quantile(seen if self._entries <= _BARREN_MAX else self._worths)
                seen.clear()
            if barren >= _BARREN_MAX:
                self._database = generator.choice(numbers)
                cursor = context.txn.cursor(db=databases[self._database])
                self._key = cursor.key() if _seek_at_random(cursor, generator) else b""

    def _look(self, context: WriteContext, generator: random.Random) -> None:
        """Look where there are evictable records, and what they may be worth at most to go."""
        databases = context.store.databases
        self._numbers = [number for number in databases if has_evictable(context, number)]
        self._revision = context.store.read_meta(context.txn).revision
        if not self._worths and self._numbers:
            for _ in range(_SAMPLES):
                self._sample(context, generator.choice(self._numbers), generator)
        self._entries = sum(context.txn.stat(databases[number])["entries"] for number in self._numbers)
        self._stride = self._entries // _WORTHS_KEPT + 1  # so that the sample is of the whole last round
        if self._worths:
            self._least = _quantile(self._worths)

    def _sample(self, context: WriteContext, database: int, generator: random.Random) -> None:
        """Note what some records of a random place are worth."""
        cursor = context.txn.cursor(db=context.store.databases[database])
        if _seek_at_random(cursor, generator):
            worths = starmap(self._weigher(context, database), islice(cursor, _SAMPLE_ROWS))
            self._worths.extend(worth for worth in worths if worth is not None)

    def _weigher(self, context: WriteContext, database: int) -> Callable[[bytes, bytes], Worth | None]:
        """What tells what a record of a database is worth; None: it must stay. Asked for several records for each that goes."""
        score_of, footprint = context.store.usage.scorer(database), context.store.footprint
        large, oldest = len(_SPANS) - 1, -len(_RARITIES)
        latest = self._revision

        def worth(key: bytes, record: bytes) -> Worth | None:
            flags, revision = flags_and_revision(record)
            if flags & _MOVABLE != _GOES:
                return None
            score, size_bytes = score_of(key), len(key) + len(record)
            if score == UNKNOWN:
                return score, revision - latest, size_bytes
            # Uses for each byte and time: after one half-life a record may be used half as often, after three a quarter.
            rarity = _RARITIES[-score] if oldest < score <= 0 else _rarity(score)
            if size_bytes > large:  # LMDB gives it pages of its own
                size_bytes = footprint(size_bytes)
                return -rarity - int(_SCALE * log2(size_bytes)), revision - latest, size_bytes
            return -rarity - _SPANS[size_bytes], revision - latest, size_bytes

        return worth


def _rarity(score: int) -> int:
    """Return how much less a record is worth for how seldom it is used, on the scale of what it is worth."""
    return int(_SCALE * (log2(1 - score / HALF_LIFE) if score < 0 else -score / HALF_LIFE))


_RARITIES: Final = tuple(_rarity(-ticks) for ticks in range(1024))
_SPANS: Final = tuple(int(_SCALE * log2(size_bytes or 1)) for size_bytes in range(2049))
"""How much less a record is worth for its size, as long as it shares a page."""


def _quantile(worths: Collection[Worth]) -> Worth:
    """Return what the part that may go is worth at most."""
    ranked = sorted(worths)
    left = sum(size_bytes for _, _, size_bytes in ranked) // _SHARE
    for worth in ranked:
        left -= worth[2]
        if left <= 0:
            return worth
    return ranked[-1]


def has_evictable(context: WriteContext, database: int) -> bool:
    """Return whether a database has more records than those that must stay, leases left aside."""
    entries: int = context.txn.stat(context.store.databases[database])["entries"]
    return entries > context.store.kept_records(context.txn, database)


def _expired(context: WriteContext, generator: random.Random) -> Iterator[tuple[Address, int]]:
    """Evictable records whose deadline is over, and which no sweep has deleted yet."""
    due = due_entries(context, bucket_of(max(context.log_time_ms, 1)))
    for _, bucket, database, key in islice(due, _EXPIRED_MAX):
        record = context.txn.get(key, None, context.store.databases[database])
        if record is None:
            continue
        _, flags, _, _, deadline_ms, record_bucket = unpack_header(record)
        is_over = record_bucket == bucket and deadline_ms <= context.log_time_ms
        if is_over and flags & _GOES and not flags & _STAYS:
            yield (database, key), context.store.footprint(len(key) + len(record))


def _scan(context: WriteContext, generator: random.Random) -> Iterator[tuple[Address, int]]:
    """Evictable records in order, from databases that have some: slow, and sure to find them among many others."""
    for number, handle in context.store.databases.items():
        if has_evictable(context, number):
            for key, record in context.txn.cursor(db=handle):
                flags = unpack_header(record)[1]
                if flags & _GOES and not flags & _STAYS:
                    yield (number, key), context.store.footprint(len(key) + len(record))


def _seek_at_random(cursor: Any, generator: random.Random) -> bool:
    """Stand somewhere, so that keys which begin alike and lie close together have their chance, too.

    A key drawn between the first and the last one mostly lands at the beginning of some large group of similar keys. So the
    draw is repeated some times within what lies before or behind it, each as likely.
    """
    if not cursor.first():
        return False
    low = cursor.key()
    cursor.last()
    high = cursor.key()
    for _ in range(generator.randint(1, _NARROWINGS_MAX)):
        if not cursor.set_range(_key_between(low, high, generator)):
            break
        if generator.random() < 0.5:
            low = cursor.key()
        elif cursor.prev() and cursor.key() > low:
            high = cursor.key()
        if low >= high:
            break
    return bool(cursor.set_range(low))


def _key_between(low: bytes, high: bytes, generator: random.Random) -> bytes:
    """A key between two keys: their common beginning, and eight bytes between what follows."""
    common = 0
    while common < len(low) and common < len(high) and low[common] == high[common]:
        common += 1
    least = int.from_bytes(low[common : common + 8].ljust(8, b"\0"), "big")
    most = int.from_bytes(high[common : common + 8].ljust(8, b"\xff"), "big")
    return bytes(high[:common]) + generator.randint(least, max(least, most)).to_bytes(8, "big")
