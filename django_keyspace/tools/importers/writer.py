"""Writes the records of another server to an alias, for ``keyspace_import``.

A *row* is a record of the source. The row of a collection has no value, but *words*: the arguments of the command that
would add its members, such as each field of a hash followed by its value.
"""

import contextlib
import random
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

from django_keyspace._utils.quoting import shown
from django_keyspace.backend import DjangoRedisCache
from django_keyspace.backend.cache import KeyspaceCache
from django_keyspace.backend.values.codec import Unreadable
from django_keyspace.backend.values.collection_items import decode_item, encode_item, encode_member
from django_keyspace.exceptions import KeyspaceError, LocalError, NoSpace, ValueTooLarge
from django_keyspace.operations import Call, Value, check_key, value_too_large
from django_keyspace.operations.collections import MEMBER_BYTES_MAX
from django_keyspace.operations.long_keys import stored_key
from django_keyspace.protocol.locations import holds_store
from django_keyspace.store.records.plain_values import is_integer, tag_of
from django_keyspace.store.records.record import REDIS_KEY, TYPE_AT, Flag, ValueType, record_of
from django_keyspace.store.records.tag_records import RESERVED_PREFIX
from django_keyspace.tools.importers.base import Page, Row
from django_keyspace.tools.importers.values import Decoding, SkippedRecord, holds_pickle, uncompressed, value_of
from django_keyspace.tools.output.tables import counted
from django_keyspace.tools.transfer.collection_copy import CollectionWriter
from django_keyspace.tools.transfer.record_pages import Database

WITHOUT_PREFIX: Final = "without the prefix"
_THERE_ALREADY: Final = "there already"
_BATCH_BYTES_MAX: Final = 1024 * 1024
_NAMED_MAX: Final = 10
_SAMPLE_KEYS: Final = 100_000
DJANGO_HEAD: Final = re.compile(rb"[^:\x00-\x20]*:\d+:")
_PREFIXES_NAMED_MAX: Final = 3
_LONG_INTEGER: Final = re.compile(rb"-?[1-9][0-9]{18,}")


@dataclass(frozen=True, slots=True)
class ImportOptions:
    """The way in which records are written. See the flags of the command.

    Attributes:
        keeps_names: the keys are stored ones already.
        is_for_client: a Redis client reads the records, and the cache does not.
        is_from_redis: the source is Redis, whose clients may use long keys.
    """

    strip: str = ""
    key_version: int | None = None
    raw: bool = False
    values: str = "auto"
    trusts_pickles: bool = False
    loads_text_pickles: bool = False
    keeps_existing: bool = False
    dry_run: bool = False
    keeps_names: bool = False
    non_evictable: bool = False
    is_for_client: bool = False
    is_from_redis: bool = False


@dataclass(slots=True)
class Tally:
    """The result of an import.

    Attributes:
        imported: how many records were written, or would be.
        left_out: how many were not, by reason.
        named: some of those that were refused or left out, for display.
        replaced: how many of the imported records took the place of existing ones.
        retyped: how many have a value that the cache returns with another type than the source did.
        retyped_named: some of those, for display.
        unchecked: why a dry run could not look for existing records, if it could not.
    """

    imported: int = 0
    left_out: Counter[str] = field(default_factory=Counter)
    named: list[str] = field(default_factory=list)
    replaced: int = 0
    retyped: int = 0
    retyped_named: list[str] = field(default_factory=list)
    unchecked: str = ""


class Importer:
    """Writes pages of records.

    Arguments:
        cache: the alias to write to.
        options: how keys and values are converted.
        tally: counts the records, perhaps for several importers.

    Attributes:
        imported: this importer's share of the tally.
    """

    def __init__(self, cache: KeyspaceCache, options: ImportOptions, tally: Tally) -> None:
        self._cache = cache
        self._options = options
        self.tally = tally
        self._strip_prefix = options.strip.encode()
        self._limit_bytes = cache._alias_state.codec.limit_bytes
        self._decoding = Decoding(
            values=options.values,
            limit_bytes=self._limit_bytes,
            trusts_pickles=options.trusts_pickles,
            loads_text_pickles=options.loads_text_pickles,
            # The values count as a Django cache's if the keys are stored ones, or --strip is "KEY_PREFIX:VERSION:".
            is_djangos=options.keeps_names or bool(DJANGO_HEAD.fullmatch(self._strip_prefix)),
        )
        # A random sample of the imported keys that never expire. gone() looks them up to estimate evictions.
        self._non_expiring_sample: list[bytes] = []
        self._non_expiring_count = self.imported = 0
        self._unstripped_prefixes: Counter[bytes] = Counter()
        self._type_changes_by_key: dict[bytes, str] = {}  # for the current page, by the keys in the source
        self._target = Database(cache._alias_state.safe_engine.execute, cache._database)
        # Records get the alias's flags, but --raw and --non-evictable clear EVICTABLE.
        self._flag_mask = ~int(Flag.EVICTABLE) if options.raw or options.non_evictable else ~0
        self._flags = cache._alias_state.codec.flags & self._flag_mask
        # The keys for a Redis client are stored as it would store them, so that clear() deletes them too.
        is_for_redis_client = options.is_from_redis and (options.is_for_client or options.raw)
        if isinstance(cache, DjangoRedisCache) and is_for_redis_client and not options.non_evictable:
            self._flags = REDIS_KEY if options.raw else cache._redis_flags

    @property
    def is_evictable(self) -> bool:
        """Whether a full store may evict the imported records."""
        return bool(self._flags & Flag.EVICTABLE)

    def _count_imported(self, row: Row, key: bytes, *, existed: bool) -> None:
        """Count a record that was written, or that a dry run would write.

        Arguments:
            key: its key in the store.
            existed: whether the store had that key before.
        """
        tally = self.tally
        # In a real run, the store would have refused the write.
        if existed and self._options.dry_run and self._options.keeps_existing:
            tally.left_out[_THERE_ALREADY] += 1
            return
        self.imported += 1
        tally.imported += 1
        tally.replaced += existed and not self._options.keeps_existing
        if change := self._type_changes_by_key.get(row.key):
            tally.retyped += 1
            if len(tally.retyped_named) < _NAMED_MAX:
                tally.retyped_named.append(f"{shown(row.key, 60)}: {change}")
        # Only records without an expiry can show later whether the store has evicted some.
        if row.deadline_ms is None and not self._options.dry_run:
            self._add_to_sample(key)

    def notes(self) -> Iterator[str]:
        """Yield a sentence for each group of keys that look like Django's, and that the alias will not read."""
        for prefix, number in self._unstripped_prefixes.most_common(_PREFIXES_NAMED_MAX):
            text = prefix.decode(errors="replace")
            if self._strip_prefix:
                remedy = f"--strip {text!r}"
            else:
                remedy = f"--key-prefix {text.rsplit(':', 2)[0]!r}" + (" instead of --raw" if self._options.raw else "")
            yield f"The cache will not find the values of {counted(number, 'key')} with {text!r}. If it should, use {remedy}."

    def _note_unstripped_prefix(self, row: Row) -> None:
        """Count a pickle whose key has a ``KEY_PREFIX`` and version left in it, which would hide it from the cache."""
        prefix_match = DJANGO_HEAD.match(row.key)
        if not prefix_match or prefix_match.end() <= len(self._strip_prefix):
            return
        if self._options.keeps_names and not row.is_plain:
            return  # the key is a stored name, so the prefix belongs there
        has_room = prefix_match[0] in self._unstripped_prefixes or len(self._unstripped_prefixes) < _SAMPLE_KEYS
        if has_room and holds_pickle(row, self._limit_bytes):
            self._unstripped_prefixes[prefix_match[0]] += 1

    def add(self, page: Page) -> None:
        """Write a page. Raises :class:`KeyspaceError` if the store is full or unreachable."""
        self.tally.left_out.update(page.skipped)
        self._type_changes_by_key.clear()
        for calls, rows in self._batches(page):
            self._write(calls, rows)
        self._add_collections([row for row in page.rows if row.words and row.key.startswith(self._strip_prefix)])

    def _existing_keys(self, keys: list[bytes]) -> set[bytes]:
        """Return the keys that the alias has. A dry run creates no folder, and needs no running node."""
        if not self._options.dry_run:
            return self._target.existing(keys)
        config = self._cache._alias_state.config
        try:
            if not self.tally.unchecked and (config.is_remote or holds_store(config.location)):
                return self._target.existing(keys)
        except KeyspaceError as error:
            self.tally.unchecked = str(error)
        return set()

    def _add_collections(self, rows: list[Row]) -> None:
        """Write the collections among a page's rows, and count them. A dry run only converts their members."""
        options = self._options
        rows_by_key = {}
        for row in rows:
            with self._leave_out_on_error(row):
                rows_by_key[self._key(row.key[len(self._strip_prefix) :])] = row
        existing = self._existing_keys(list(rows_by_key))
        writer = CollectionWriter(self._target, keeps_existing=options.keeps_existing)
        for key, row in rows_by_key.items():
            with self._leave_out_on_error(row):
                if not options.dry_run:
                    writer.put(key, row.form, self._converted_words(row), self._flags, row.deadline_ms)
                # Reading all words finds those that cannot be converted. An empty collection would not be stored.
                elif sum(1 for _ in self._converted_words(row)):
                    self._count_imported(row, key, existed=key in existing)
        writer.flush()
        self.tally.left_out.update(
            {_THERE_ALREADY: writer.existing, "evicted, because the store is full": writer.evicted}
        )
        for key in writer.stored:
            self._count_imported(rows_by_key[key], key, existed=key in existing)

    def _converted_words(self, row: Row) -> Iterator[bytes]:
        """Yield the words of a collection as the store should hold them.

        Field names and scores stay unchanged, and so does everything that is imported for a Redis client or as bytes.
        The other words are decoded if they are pickles or ``--values`` names a format, and are then encoded for the
        alias.

        Raises:
            ValueTooLarge: a word exceeds the store's limit.
        """
        options = self._options
        codec = self._cache._alias_state.codec
        # Hashes and lists hold values, which go through the alias's serializer. Sets and sorted sets hold members.
        holds_values = row.form in ("hash", "list")
        for index, word in enumerate(row.words() if row.words else ()):
            is_name_or_score = row.form in ("hash", "zset") and not index % 2
            if not (is_name_or_score or options.raw or row.is_plain) and options.values != "bytes":
                # The decoders take a row, so the word becomes the value of one without a key.
                member = Row(b"", word)
                if options.values != "auto" or holds_pickle(member, self._limit_bytes):
                    value = value_of(member, self._decoding)
                    word = encode_item(codec, value) if holds_values else encode_member(value)
                    self._note_type_change(row, value, partial(decode_item, codec, word), is_serialized=holds_values)
                else:
                    # The word stays as it is. An integer beyond 64 bits will be read as text, which is noted.
                    self._note_long_integer(row, word)
            if len(word) > (codec.limit_bytes if holds_values and not is_name_or_score else MEMBER_BYTES_MAX):
                raise ValueTooLarge(f"One of its members has {len(word):,} bytes, which is too many.")
            yield word

    def _note_type_change(
        self, row: Row, value: Any, read_back: Callable[[], Any], *, is_serialized: bool = True
    ) -> None:
        """Note if the cache would return another value than the source did, as JSON turns a tuple into a list.

        Arguments:
            value: the source's value.
            read_back: decodes its stored form.
            is_serialized: whether the alias's serializer has encoded it. If that is pickle, no check is needed.
        """
        state = self._cache._alias_state
        if not (is_serialized and state.config.serializer == "pickle"):
            try:
                stored = read_back()
            except Unreadable as error:
                raise SkippedRecord("values that the alias's serializer cannot load again") from error
            if repr(stored) != repr(value):
                old_type = type(value).__name__
                new_type = type(stored).__name__
                self._type_changes_by_key[row.key] = (
                    f"{old_type} became {new_type}" if old_type != new_type else f"the contents of a {old_type} changed"
                )

    def _note_long_integer(self, row: Row, data: bytes) -> None:
        """Note digits that stay text, although shorter ones become an integer."""
        if _LONG_INTEGER.fullmatch(data) and not is_integer(data) and not self._options.is_for_client:
            self._type_changes_by_key[row.key] = "an integer beyond 64 bits became text"

    def gone(self) -> tuple[int, bool]:
        """Return how many of the imported records were evicted meanwhile, and whether that is exact.

        For a large import, only a random sample is checked.
        """
        missing = 0
        for start in range(0, len(self._non_expiring_sample), 1000):
            keys = self._non_expiring_sample[start : start + 1000]
            calls: list[Call] = [("exists", self._cache._database, key) for key in keys]
            missing += sum(reply == ("ok", False) for reply in map(tuple, self._cache._execute(("batch", calls))))
        if self._non_expiring_count <= len(self._non_expiring_sample):
            return missing, True
        return round(missing / len(self._non_expiring_sample) * self._non_expiring_count), False

    def _batches(self, page: Page) -> Iterator[tuple[list[Call], list[Row]]]:
        """Yield the ``set`` calls for a page's plain values, in batches that no node finds too large.

        Each batch comes with the rows of its calls, in the same order. Collections are left to
        :meth:`_add_collections`.
        """
        calls: list[Call] = []
        rows: list[Row] = []
        batch_bytes = 0
        presence = "absent" if self._options.keeps_existing else "always"
        for row in page.rows:
            self._note_unstripped_prefix(row)
            if not row.key.startswith(self._strip_prefix):
                self.tally.left_out[WITHOUT_PREFIX] += 1
                continue
            # Skips collections, and a store's internal keys.
            if row.words or row.key.startswith(RESERVED_PREFIX):  # the Redis port of a node of 0.3 lists the latter
                continue
            converted = self._convert(row)
            if converted is None:
                continue
            key, value = converted
            expire = None if row.deadline_ms is None else ("at", row.deadline_ms)
            # A value is a tuple of its type, its flags and its payload.
            if calls and batch_bytes + len(value[2]) > _BATCH_BYTES_MAX:
                yield calls, rows
                calls = []
                rows = []
                batch_bytes = 0
            calls.append(("set", self._cache._database, key, value, expire, presence))
            rows.append(row)
            batch_bytes += len(value[2])
        if calls:
            yield calls, rows

    def _convert(self, row: Row) -> tuple[bytes, Value] | None:
        """Return the key and the value to store, or None if the record is left out."""
        with self._leave_out_on_error(row):
            return self._key(row.key[len(self._strip_prefix) :]), self._value(row)
        return None

    @contextlib.contextmanager
    def _leave_out_on_error(self, row: Row) -> Iterator[None]:
        """Catch an error in the conversion of a row, and count the row as left out."""
        try:
            yield
        except SkippedRecord as left_out:
            self._leave_out(row, str(left_out), "")
        except LocalError as error:
            self._leave_out(row, "refused", str(error))
        except UnicodeDecodeError as error:
            what = "The key is" if error.object == row.key[len(self._strip_prefix) :] else "The value is"
            self._leave_out(row, "refused", f"{what} not UTF-8: use --values bytes, or --raw for keys.")

    def _key(self, key: bytes) -> bytes:
        """Return the key in the store for a source's key, from which the prefix of ``--strip`` has been removed."""
        if not (self._options.raw or self._options.keeps_names):
            return self._cache._key(key.decode(), self._options.key_version)
        if self._options.is_from_redis and (self._options.raw or self._options.is_for_client):
            key = stored_key(key)
        check_key("key", key)
        return key

    def _value(self, row: Row) -> Value:
        """Return the type, flags and payload to store for a row.

        The value of a Redis client is stored byte for byte. Any other is decoded as the options say, and encoded for
        the alias. If that changes what a reader gets, it is noted for the report.
        """
        # A plain row is one that a Redis client has written.
        if row.is_plain:
            if len(row.value) > self._limit_bytes:
                raise value_too_large(len(row.value), self._limit_bytes)
            self._note_long_integer(row, row.value)
            return tag_of(row.value), self._flags, row.value
        if self._options.raw and self._would_hide_value(row):
            raise SkippedRecord("pickles whose keys the cache uses, which an import without --raw replaces")
        row = uncompressed(row, self._limit_bytes)
        decoding = self._decoding
        # Pickles of protocol 2 and later begin with this byte.
        if self._options.raw and self._options.values == "auto" and row.value[:1] == b"\x80":
            decoding = replace(decoding, values="bytes")  # clients that read the raw records unpickle them themselves
        value = value_of(row, decoding)
        value_type, flags, encoded = self._cache._encode(value)
        # The alias's serializer may change any other type, so the value is read back and compared.
        if not isinstance(value, str | bytes):
            record = record_of((value_type, flags, encoded))
            self._note_type_change(row, value, partial(self._cache._alias_state.codec.decode, record))
        # The type was guessed from the bytes, so an integer beyond 64 bits has become text.
        elif self._options.values == "auto" and not row.form:
            self._note_long_integer(row, row.value)
        if self._flags == REDIS_KEY and not flags & (Flag.COMPRESSED | Flag.SIGNED):
            return value_type, REDIS_KEY, encoded
        return value_type, flags & self._flag_mask, encoded

    def _would_hide_value(self, row: Row) -> bool:
        """Return whether a raw pickle would replace a value that the cache can read."""
        key = row.key[len(self._strip_prefix) :]
        if not (DJANGO_HEAD.match(key) and holds_pickle(row, self._limit_bytes)):
            return False
        record = self._cache._alias_state.safe_engine.execute("get", self._cache._database, key)
        return record is not None and record[TYPE_AT] != ValueType.BYTES

    def _write(self, calls: list[Call], rows: Iterable[Row]) -> None:
        """Send a batch of ``set`` calls, and count the outcome for each row. A dry run assumes that all succeed.

        Raises:
            NoSpace: the store is full.
        """
        # A call is ("set", database, key, ...).
        existing = self._existing_keys([call[2] for call in calls])
        replies = [("ok", True)] * len(calls) if self._options.dry_run else self._cache._execute(("batch", calls))
        for call, row, (status, result) in zip(calls, rows, replies, strict=True):
            if status == "no-space":
                raise NoSpace(result)
            if status != "ok":
                self._leave_out(row, "refused", str(result))
            # The call was to set the key only if it was absent.
            elif not result:
                self.tally.left_out[_THERE_ALREADY] += 1
            else:
                self._count_imported(row, call[2], existed=call[2] in existing)

    def _add_to_sample(self, key: bytes) -> None:
        """Add a key to the random sample that :meth:`gone` checks for evictions, by reservoir sampling."""
        self._non_expiring_count += 1
        if len(self._non_expiring_sample) < _SAMPLE_KEYS:
            self._non_expiring_sample.append(key)
        elif (index := random.randrange(self._non_expiring_count)) < _SAMPLE_KEYS:
            self._non_expiring_sample[index] = key

    def _leave_out(self, row: Row, reason: str, why: str) -> None:
        self.tally.left_out[reason] += 1
        if len(self.tally.named) < _NAMED_MAX:
            self.tally.named.append(f"{shown(row.key, 60)}: {why or reason}")
