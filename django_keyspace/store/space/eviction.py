"""Chooses the records to evict when a store is full. ``writes/capacity.py`` decides when, and evicts them.

Expired records go first. The others fall into four tiers: idle, newly written, recently read, and small. A clock hand walks
through the records in key order and takes the idle ones of the lowest worth: those that are large and were used rarely
and long ago. The threshold comes from a sample of the whole store. A higher tier loses records only after a search in
many places has found too few of a lower one. So a recently read record stays while unread ones are plentiful, whatever
the sizes and the key order. Records that are not evictable, locks (:attr:`Flag.LEASE`) and those that a node's
clients may hold copies of are never taken.

The last tier keeps values that are written once and read later, such as login codes. It has two kinds of records, and a flood
of either takes only a bounded share of the store. Records far below the average size drop out when they lower that average.
Records of a few hundred bytes drop out when they are no longer among the latest that were added.

The choice is handed to the ``evict`` operation as a list of keys. ``MAX_ENTRIES`` is enforced here too: see
:meth:`Evictor.cull`.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from heapq import nlargest
from itertools import accumulate, islice
from math import inf, log2
from typing import TYPE_CHECKING, Any, Final, cast

from django_keyspace.store.environment.access_frequency import HALF_LIFE, TICKS, UNKNOWN
from django_keyspace.store.records.record import Flag, deadline_of, flags_and_revision, unpack_header
from django_keyspace.store.records.tag_records import TAG_PREFIX, value_bytes_of
from django_keyspace.store.tables.expiry import bucket_of, due_entries
from django_keyspace.store.tables.pieces import size_of

if TYPE_CHECKING:
    from django_keyspace.store.tables.write_transaction import WriteContext

type Address = tuple[int, bytes]
type IsSpared = Callable[[int, bytes], bool]
type Worth = tuple[int, int, int, int]
"""Tier, value per byte (from the record's score), revision relative to the store's, and size in bytes.

It is a plain tuple, because one is made for each record that the hand visits. The next constants are positions in it.
"""
_TIER: Final = 0
_REVISION: Final = 2
_SIZE: Final = 3

_IDLE, _NEW, _READ, _SMALL = range(4)
_RECENT_TICKS: Final = HALF_LIFE
"""A read protects a record until at least this much time has passed: about half a turnover of the store."""
_SMALL_SHARE: Final = 12
"""A record is small if the average is this many times as large. Any use protects it for a turnover of the store."""
_CODE_BYTES: Final = 400
"""A value of 256 bytes with its key, header and signature. Such a record is small while it is among the latest ones."""
_BYTES_PER_LATEST: Final = 2560
"""One record per this many bytes of data counts as one of the latest. That bounds the space of a flood of codes."""
ROUND_ADDRESSES_MAX: Final = 250
_EXPIRED_MAX: Final = 250
_ROWS_WITHOUT_VICTIM_MAX: Final = 128
"""A stretch ends after this many consecutive records that are not chosen. The hand then jumps."""
_STRETCH_ROWS_MAX: Final = 1536
"""A longer stretch ends the round: sparse victims rewrite many pages, which would make the file grow."""
_BRIEF_RECORDS: Final = 48
_BRIEF_ROWS: Final = 96
"""A brief round ends after visiting this many records, if it has found a victim."""
_PAGES_READ_MAX: Final = 512
_ROWS_PER_PAGE: Final = 8
"""LMDB reads a whole record to return its header, which is slow in a cold file. So once a round has read ``_PAGES_READ_MAX``
pages of large records, each further page counts as this many records, and stretches get short.
"""
_STRETCHES: Final = {_IDLE: 6, _NEW: 6, _READ: 36, _SMALL: 6}
"""How many more stretches a round searches before it takes the records of a tier that it has passed."""
_SHORT_STRETCHES: Final = {_IDLE: 3, _NEW: 0, _READ: 0, _SMALL: 36}
_SHORT_ROUNDS: Final = 32
"""After a full search has found almost only recently read records, this many rounds search less."""
_VICTIM_ADDRESSES_MAX: Final = 16
_SAMPLE_SIZE: Final = 512
_REFRESH_ROUNDS: Final = 8
"""The statistics of the whole store are refreshed after this many rounds."""
_SCALE: Final = 256
"""Scales logarithms to integers."""
_READ_BONUS: Final = 2 * _SCALE
"""A read mark makes a record worth four times as much."""
_FEW: Final = 8
"""Victims are few if they are at most one in this many idle records."""
_NARROWINGS_MAX: Final = 12
_SHARED_PAGE_BYTES_MAX: Final = 2048
"""A record of up to this size shares its page with others. LMDB gives a larger one pages of its own."""
_EVICTABLE = int(Flag.EVICTABLE)
_LEASE = int(Flag.LEASE)
_PAGED = int(Flag.PAGED)
_EVICTABLE_OR_LEASE = _EVICTABLE | _LEASE
HOST_RANDOM: Final = cast(random.Random, random)
"""The ``random`` module's generator, for callers that need no reproducible results."""


def spare_nothing(database: int, key: bytes) -> bool:
    """Let eviction take any evictable record."""
    return False


class Ahead:
    """The change in the number of records that the writes about to be logged will cause.

    Attributes:
        added: by database, keys that they add, in order.
        gone: records that they delete.
    """

    def __init__(self) -> None:
        self.added: dict[int, dict[bytes, None]] = {}
        self.gone: set[Address] = set()

    def note(self, txn: Any, handle: Any, database: int, keys: Sequence[bytes], victims: Sequence[Address]) -> None:
        """Note a pending write of ``keys``, and the ``victims`` that are deleted before it."""
        added = self.added[database]
        for address in victims:
            if address[1] in added:
                del added[address[1]]
            else:
                self.gone.add(address)
        for key in keys:
            if (database, key) in self.gone or txn.get(key, None, handle) is None:
                added[key] = None


class Evictor:
    """Chooses the records to evict from one store, and remembers the position of its clock hand.

    A *round* is one call of :meth:`choose`, and the chosen records are its *victims*. The hand moves in *stretches*: it
    visits consecutive records until it stops finding victims, and then *jumps* to another key. A record's *worth* is a
    tuple that begins with its tier (see ``Worth``). The hand takes the records whose worth is at most the *threshold*.

    Attributes:
        is_spared: returns whether the record with a database and a key must stay.
        has_spared: whether the last round has passed over such a record.
    """

    def __init__(self) -> None:
        self.is_spared: IsSpared = spare_nothing
        self.has_spared = False
        self._hand_database = 0
        self._hand_key = b""
        self._evictable_databases: list[int] = []
        self._threshold: Worth = (_IDLE, UNKNOWN - 1, 0, 0)  # below all records: the first round takes a sample
        self._sample_stride = self._record_count = 1
        # Rows and rounds are counted over the evictor's lifetime. _read_revisions() sets _revision and _new_after.
        self._rows_scanned = self._revision = self._new_after = self._rounds = self._short_until_round = 0
        # The first two define the tier of small records: see _worth_function(). Pages are counted in each round.
        self._small_bytes = self._latest_after = self._pages_read = 0
        self._round_ends_at_row = inf  # the value of _rows_scanned at which a brief round may end
        self._has_victim = False  # whether the hand has found one in this round
        # The first victim of each of the latest stretches, to which the hand may jump back.
        self._victim_addresses: deque[Address] = deque(maxlen=_VICTIM_ADDRESSES_MAX)
        self._idle_sample: deque[Worth] = deque(maxlen=_SAMPLE_SIZE)  # the threshold is computed from this

    def choose(
        self,
        context: WriteContext,
        bytes_to_free: int,
        generator: random.Random = HOST_RANDOM,
        besides: Collection[Address] = (),
        records_max: int = ROUND_ADDRESSES_MAX,
        is_brief: bool = False,
    ) -> dict[Address, int]:
        """Choose evictable records worth about ``bytes_to_free`` bytes.

        Arguments:
            context: the write transaction; it is only read.
            bytes_to_free: how much to free; the list is bounded, so one round may choose less.
            generator: the random generator for samples.
            besides: records that were chosen earlier and are not deleted yet; they are skipped.
            records_max: how many records at most.
            is_brief: stop early, because later writes can evict the rest.
        Returns:
            Addresses ``(database, key)``, with the approximate page space of each; empty if there is nothing to evict.
        """
        chosen: dict[Address, int] = {}
        # Each call is one round. These three attributes limit the work of the hand, which is the second source below.
        # It counts the pages that it reads, and ends a brief round once it has a victim and has scanned _BRIEF_ROWS
        # rows.
        freed_bytes = self._pages_read = 0
        self._round_ends_at_row = self._rows_scanned + _BRIEF_ROWS if is_brief else inf
        self._has_victim = self.has_spared = False
        records_max = min(records_max, _BRIEF_RECORDS) if is_brief else records_max
        for source in (_expired_victims, self._victims_of_hand, _victims_in_key_order):
            # The walk in key order is slow and ignores worth, so it is only a last resort.
            if chosen and source is _victims_in_key_order:
                break
            for address, size_bytes in source(context, generator):
                if self.is_spared(*address):
                    self.has_spared = True
                elif address not in chosen and address not in besides:
                    chosen[address] = size_bytes
                    freed_bytes += size_bytes
                if freed_bytes >= bytes_to_free or len(chosen) >= records_max:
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
        """Choose the records to delete before a write, so that a database keeps at most ``records_max`` evictable ones.

        Counting the records does not read them. They are all read only if there are too many.

        Arguments:
            context: the transaction; it is only read.
            database, keys, records_max, frequency: as for the operation ``cull``.
            ahead: the effects of earlier writes that the transaction does not see yet.
        """
        pending_keys, pending_deletions = (
            (ahead.added.setdefault(database, {}), ahead.gone) if ahead is not None else ({}, set())
        )
        txn = context.txn
        handle = context.databases[database]
        # context.kept is what this transaction has changed about the stored count.
        non_evictable = context.environment.kept_records(txn, database) + context.kept.get(database, 0)
        records: int = txn.stat(handle)["entries"] - non_evictable
        records += len(pending_keys)
        records -= sum(number == database for number, _ in pending_deletions)

        def is_new(key: bytes) -> bool:
            if key in pending_keys:
                return False
            return (database, key) in pending_deletions or txn.get(key, None, handle) is None

        # Fast path: the keys are looked up only if the limit would be exceeded with all of them new.
        chosen: list[Address] = []
        if records + len(keys) > records_max:
            new_count = sum(map(is_new, keys))
            excess = records + new_count - records_max
            if new_count and excess > 0:
                # As with Django's CULL_FREQUENCY, 0 means all.
                cull_share = records // frequency if frequency else records
                victim_count = max(cull_share, excess)
                stored_keys = [
                    key
                    for key in self._keys_by_worth(context, database)
                    if key not in pending_keys and (database, key) not in pending_deletions
                ]
                candidates = [*stored_keys, *pending_keys]  # what is about to be added goes last
                chosen = [(database, key) for key in candidates[:victim_count]]
        if ahead is not None:
            ahead.note(txn, handle, database, keys, chosen)
        return chosen

    def _keys_by_worth(self, context: WriteContext, database: int) -> list[bytes]:
        """Return the keys of a database's evictable records: expired ones first, then by ascending worth."""
        self._read_revisions(context, context.txn.stat(context.databases[database])["entries"])
        rows = []
        # With these arguments, no record counts as small. That tier is assigned below.
        worth_of = self._worth_function(context, database, 0, self._revision)
        for key, record in context.txn.cursor(db=context.databases[database]):
            worth = worth_of(key, record)
            if worth is not None:
                (deadline_ms,) = deadline_of(record)
                has_expired = 0 < deadline_ms <= context.log_time_ms
                rows.append((not has_expired, worth, key))
        # A limit on the number of records makes small ones cost as much as others, so only the newest are protected.
        total_bytes = sum(worth[_SIZE] for _, worth, _ in rows)
        small_bytes = total_bytes // (_SMALL_SHARE * len(rows) or 1)
        small_rows = [
            (worth[_REVISION], index) for index, (_, worth, _) in enumerate(rows) if worth[_SIZE] <= small_bytes
        ]
        # Move the newest small records, up to a fixed share of all records, into the highest tier.
        for _, index in nlargest(len(rows) // _SMALL_SHARE, small_rows):
            is_live, (_, value, revision, size_bytes), key = rows[index]
            # Without usage data there are no tiers, and the oldest records go first.
            if value != UNKNOWN:
                rows[index] = is_live, (_SMALL, value, revision, size_bytes), key
        rows.sort()
        return [key for _, _, key in rows]

    def _victims_of_hand(self, context: WriteContext, generator: random.Random) -> Iterator[tuple[Address, int]]:
        """Yield ``(address, size in bytes)`` of victims, until the caller has enough.

        For each tier, from the lowest, the hand first walks some stretches, and yields the records below the threshold.
        If the caller still asks for more, the visited records of that tier and lower ones follow, least valuable first.
        An address may be yielded more than once.
        """
        if self._rounds % _REFRESH_ROUNDS == 0 or not self._evictable_databases:
            self._refresh_threshold(context)
        self._rounds += 1
        if not self._evictable_databases:
            return
        self._read_revisions(context, self._record_count)
        records, data_bytes = _count_records_and_bytes(context, self._evictable_databases)
        # The tier of small records has those far below the average size, and short ones among the latest records.
        self._small_bytes = data_bytes // (_SMALL_SHARE * records or 1)
        self._latest_after = context.environment.usage.latest_after(
            self._revision, records, data_bytes // _BYTES_PER_LATEST
        )
        visited: dict[Address, Worth] = {}
        # After a full search had to take recently read records, the next rounds walk fewer stretches for lower tiers.
        is_short_search = self._rounds <= self._short_until_round
        for tier, stretches in (_SHORT_STRETCHES if is_short_search else _STRETCHES).items():
            for stretch in range(stretches):
                # Further stretches are pointless once the hand has seen every record.
                if len(visited) >= records:
                    break
                rows_before = self._rows_scanned
                should_jump = yield from self._walk_stretch(context, visited)
                if should_jump:
                    # The destinations take turns: a random key, an earlier victim's key, and that of a recent write.
                    self._jump(context, generator, stretch % 3)
                # End a brief round that has a victim. Also end after a long stretch: sparse victims rewrite many pages.
                is_brief_round_over = self._has_victim and self._rows_scanned >= self._round_ends_at_row
                if is_brief_round_over or self._rows_scanned - rows_before >= _STRETCH_ROWS_MAX:
                    return
            candidates = sorted((worth, address) for address, worth in visited.items() if worth[_TIER] <= tier)
            if tier == _IDLE and candidates:  # the threshold is too low for what the store holds now
                self._idle_sample.clear()
                self._idle_sample.extend(worth for worth, _ in candidates[:_SAMPLE_SIZE])
                self._threshold = _threshold_of(self._idle_sample)
            for worth, address in candidates:
                if worth[_TIER] == _READ and not is_short_search:
                    self._short_until_round = self._rounds + _SHORT_ROUNDS
                # Idle records above the new threshold wait until the next tier's stretches have found too little.
                if tier != _IDLE or worth <= self._threshold:
                    size_bytes = worth[_SIZE]
                    if size_bytes <= _SHARED_PAGE_BYTES_MAX:  # the worth of a larger one holds its footprint already
                        size_bytes = context.environment.footprint(size_bytes)
                    yield address, size_bytes

    def _walk_stretch(
        self, context: WriteContext, visited: dict[Address, Worth]
    ) -> Generator[tuple[Address, int], None, bool]:
        """Advance the hand by one stretch, and yield ``(address, size in bytes)`` of the records below the threshold.

        Arguments:
            visited: receives the worth of each evictable record that the hand visits.
        Returns:
            True if the hand should jump, because it has stopped finding victims. False if the stretch is too long, or
            the database has ended; the next stretch then continues from there.
        """
        if self._hand_database not in self._evictable_databases:
            self._hand_database = self._evictable_databases[0]
            self._hand_key = b""
        database = self._hand_database
        threshold = self._threshold
        rows_without_victim = 0
        has_found_victim = False
        cursor = context.txn.cursor(db=context.databases[database])
        worth_of = self._worth_function(context, database, self._small_bytes, self._latest_after)
        last_row = min(self._rows_scanned + _STRETCH_ROWS_MAX, self._round_ends_at_row)
        page_bytes = context.environment.page_bytes
        for key, record in cursor if cursor.set_range(self._hand_key or b"\0") else ():
            worth = worth_of(key, record)
            rows_without_victim += 1
            # Large records are slow to read from a cold file. Once a round has read many, they shorten the stretch.
            pages = (len(record) + page_bytes // 2) // page_bytes
            if pages:
                self._pages_read += pages
                if self._pages_read > _PAGES_READ_MAX:
                    rows_without_victim += pages * _ROWS_PER_PAGE
            if worth is not None:
                address = database, key
                visited[address] = worth
                self._rows_scanned += 1
                # Add to the sample from which the next threshold is computed.
                if self._rows_scanned % self._sample_stride == 0 and worth[_TIER] == _IDLE:
                    self._idle_sample.append(worth)
                if worth <= threshold:
                    if not has_found_victim:
                        # A later jump may return here.
                        self._victim_addresses.append(address)
                    rows_without_victim = 0
                    has_found_victim = True
                    self._has_victim = True
                    self._hand_key = key
                    yield address, context.environment.footprint(len(key) + size_of(record))
                    if self._rows_scanned >= last_row:
                        return False
            if rows_without_victim >= _ROWS_WITHOUT_VICTIM_MAX:
                return True
        # The database has ended. Move the hand to the start of the next one, wrapping around after the last.
        self._hand_database = min(
            (n for n in self._evictable_databases if n > database), default=self._evictable_databases[0]
        )
        self._hand_key = b""
        return False

    def _jump(self, context: WriteContext, generator: random.Random, kind: int) -> None:
        """Move the hand to a random key (kind 0), to an earlier victim's (1), or to that of a recent write (2)."""
        destinations = ((), self._victim_addresses, context.environment.usage.written)[kind]
        if destinations:
            self._hand_database, self._hand_key = generator.choice(destinations)
        else:
            self._hand_database = generator.choice(self._evictable_databases)
            cursor = context.txn.cursor(db=context.databases[self._hand_database])
            self._hand_key = cursor.key() if seek_at_random(cursor, generator) else b""

    def _read_revisions(self, context: WriteContext, records: int) -> None:
        """Read the store's revision, and the one after which records count as new, for :meth:`_worth_function`."""
        self._revision = context.environment.read_meta(context.txn).revision
        self._new_after = context.environment.usage.new_after(self._revision, records)

    def _refresh_threshold(self, context: WriteContext) -> None:
        """Find the databases with evictable records, and compute the threshold from the sample."""
        databases = context.environment.databases
        self._evictable_databases = [number for number in databases if has_evictable(context, number)]
        self._record_count = sum(context.txn.stat(databases[number])["entries"] for number in self._evictable_databases)
        # With this stride, the sample covers the hand's whole last cycle.
        self._sample_stride = self._record_count // _SAMPLE_SIZE + 1
        if self._idle_sample:
            self._threshold = _threshold_of(self._idle_sample)

    def _worth_function(
        self, context: WriteContext, database: int, small_bytes: int, latest_after: int
    ) -> Callable[[bytes, bytes], Worth | None]:
        """Return a function that computes the worth of a database's record, or None if the record must not be evicted.

        :meth:`_read_revisions` must have run. Scores come from ``environment/access_frequency.py``: they are in ticks relative to
        the present, so an idle record's is negative.

        Arguments:
            small_bytes: records of up to this size are in the tier of small records.
            latest_after: so are records of up to ``_CODE_BYTES`` whose revision is above this one.
        """
        usage = context.environment.usage
        footprint = context.environment.footprint
        score_of = usage.scorer(database)
        was_read = usage.was_read
        oldest_tabled_score = -len(_RARITIES)
        store_revision = self._revision
        new_after = self._new_after
        is_spared = self.is_spared

        # Fast path: this runs for each record that the hand visits, so it looks its logarithms up in tables.
        def worth(key: bytes, record: bytes) -> Worth | None:
            """Return ``(tier, value per byte, relative revision, size in bytes)``. Lower tuples are evicted first.

            Returns None for a non-evictable record, a lease or a spared record. The hand must not take one of those for
            a victim: its round would end with nothing chosen, and the last resort ignores worth.
            """
            flags, revision = flags_and_revision(record)
            if flags & _EVICTABLE_OR_LEASE != _EVICTABLE or is_spared(database, key):
                return None
            score = score_of(key)
            # PAGED is the highest flag. The size of such a record includes its pieces or pages.
            size_bytes = len(key) + (size_of(record) if flags >= _PAGED else len(record))
            relative_revision = revision - store_revision
            # Without usage data, all records have the same tier and value, so the oldest go first.
            if score == UNKNOWN:
                return _IDLE, UNKNOWN, relative_revision, size_bytes

            tier = _NEW if new_after < revision else _IDLE
            # Rarity is a logarithm that grows as the score falls. A record that was read counts as less rare.
            rarity = _RARITIES[-score] if oldest_tabled_score < score <= 0 else _rarity(score)
            if was_read(database, key):
                rarity -= _READ_BONUS
                if score >= -_RECENT_TICKS:
                    tier = _READ

            if size_bytes > _SHARED_PAGE_BYTES_MAX:
                # Such a record has pages of its own, and counts with their full size.
                size_bytes = footprint(size_bytes)
            charged_bytes = size_bytes
            if key.startswith(TAG_PREFIX):  # a tag record should last as long as its value, and not much longer
                charged_bytes = value_bytes_of(record)
                if charged_bytes > _SHARED_PAGE_BYTES_MAX:
                    charged_bytes = footprint(charged_bytes)

            if score >= -TICKS:  # it was used within the last turnover
                is_latest_code = charged_bytes <= _CODE_BYTES and latest_after < revision
                if charged_bytes <= small_bytes or is_latest_code:
                    tier = _SMALL

            if charged_bytes > _SHARED_PAGE_BYTES_MAX:
                size_penalty = int(_SCALE * log2(charged_bytes))
            else:
                size_penalty = _SIZE_PENALTIES[charged_bytes]
            value_per_byte = -rarity - size_penalty  # both are logarithms, so this divides
            return tier, value_per_byte, relative_revision, size_bytes

        return worth


def _rarity(score: int) -> int:
    """Return how much less a record is worth for being rarely used.

    An idle record loses value with the cube root of its age: most keys that are used once are rarely used at any age.
    """
    if score >= 0:
        return int(_SCALE * (-score / HALF_LIFE))
    age = 1 - score / HALF_LIFE
    return int(_SCALE * (log2(age) / 3))


_RARITIES: Final = tuple(_rarity(-ticks) for ticks in range(1024))
_SIZE_PENALTIES: Final = tuple(int(_SCALE * log2(size_bytes or 1)) for size_bytes in range(_SHARED_PAGE_BYTES_MAX + 1))
"""How much less a record is worth for its size, as long as it shares a page."""


def _threshold_of(worths: Collection[Worth]) -> Worth:
    """Return the threshold for a sample of idle records: the least valuable half of the bytes falls below it.

    A quarter is enough if a few large records make it up. Choosing more strictly among small ones would rewrite more pages.
    """
    ranked = sorted(worths)
    cumulative_bytes = list(accumulate(worth[_SIZE] for worth in ranked))
    total_bytes = cumulative_bytes[-1]
    quarter_index = bisect_left(cumulative_bytes, total_bytes // 4)
    if _FEW * quarter_index <= len(ranked):
        return ranked[quarter_index]
    half_index = bisect_left(cumulative_bytes, total_bytes // 2)
    return ranked[half_index]


def _count_records_and_bytes(context: WriteContext, databases: Sequence[int]) -> tuple[int, int]:
    """Return the number of records in some databases, and their page space."""
    stats = [context.txn.stat(context.environment.databases[number]) for number in databases]
    pages: int = sum(stat["leaf_pages"] + stat["overflow_pages"] for stat in stats)
    pages += context.txn.stat(context.environment.pages)["overflow_pages"]  # the pieces of large values
    entries: int = sum(stat["entries"] for stat in stats)
    return entries, pages * context.environment.page_bytes


def has_evictable(context: WriteContext, database: int) -> bool:
    """Return whether a database has any evictable records. Leases get no special treatment here."""
    entries: int = context.txn.stat(context.environment.databases[database])["entries"]
    return entries > context.environment.kept_records(context.txn, database)


def _expired_victims(context: WriteContext, generator: random.Random) -> Iterator[tuple[Address, int]]:
    """Yield the evictable records that have expired but were not swept yet."""
    due = due_entries(context, bucket_of(max(context.log_time_ms, 1)))
    for _, bucket, database, key in islice(due, _EXPIRED_MAX):
        record = context.txn.get(key, None, context.environment.databases[database])
        if record is None:
            continue
        _, flags, _, _, deadline_ms, record_bucket = unpack_header(record)
        is_over = record_bucket == bucket and deadline_ms <= context.log_time_ms
        if is_over and flags & _EVICTABLE and not flags & _LEASE:
            yield (database, key), context.environment.footprint(len(key) + size_of(record))


def _victims_in_key_order(context: WriteContext, generator: random.Random) -> Iterator[tuple[Address, int]]:
    """Yield evictable records in key order. Slow, but finds them even among many non-evictable records."""
    for number, handle in context.environment.databases.items():
        if has_evictable(context, number):
            for key, record in context.txn.cursor(db=handle):
                flags = unpack_header(record)[1]
                if flags & _EVICTABLE and not flags & _LEASE:
                    yield (number, key), context.environment.footprint(len(key) + size_of(record))


def seek_at_random(cursor: Any, generator: random.Random) -> bool:
    """Move the cursor to a random key, in a way that also reaches keys inside clusters with a common prefix.

    A random key between the first and the last one mostly lands at the start of a large group of similar keys. So the
    draw is repeated a few times, within the range before or after it, with equal probability.

    Returns False if the database is empty.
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
    """Return a random key between two keys: their common prefix, followed by eight bytes between their remainders."""
    common_length = 0
    shorter = min(len(low), len(high))
    while common_length < shorter and low[common_length] == high[common_length]:
        common_length += 1
    minimum = int.from_bytes(low[common_length : common_length + 8].ljust(8, b"\0"), "big")
    maximum = int.from_bytes(high[common_length : common_length + 8].ljust(8, b"\xff"), "big")
    return bytes(high[:common_length]) + generator.randint(minimum, max(minimum, maximum)).to_bytes(8, "big")
