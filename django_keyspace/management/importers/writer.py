"""Write the records of another server to an alias, for ``keyspace_import``."""

from __future__ import annotations

import contextlib
import random
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from django_keyspace._utils.quoting import shown
from django_keyspace.backend.cache import KeyspaceCache
from django_keyspace.backend.collections.encoding import encode_item, encode_member
from django_keyspace.exceptions import LocalError, NoSpace, ValueTooLarge
from django_keyspace.management.importers.base import Page, Row
from django_keyspace.management.importers.values import SkippedRecord, is_packed_pickle, value_of
from django_keyspace.management.transfer.collection_copy import CollectionWriter
from django_keyspace.management.transfer.record_pages import Database
from django_keyspace.operations import Call, Value, check_key
from django_keyspace.operations.collections import MEMBER_BYTES_MAX
from django_keyspace.store.record import Flag
from django_keyspace.store.tag_records import RESERVED_PREFIX

_BATCH_BYTES_MAX: Final = 1024 * 1024
_NAMED_MAX: Final = 10
_SAMPLE_KEYS: Final = 100_000
_DJANGO_HEAD: Final = re.compile(rb"[^:\x00-\x20]*:\d+:")
_SHARE_OF_KEYS: Final = 0.9


def common_head(keys: Iterable[bytes]) -> str:
    """Return the prefix that Django's backends add to keys, such as ``:1:``, if most of the keys begin with it."""
    heads: Counter[bytes] = Counter()
    number = 0
    for key in keys:
        number += 1
        found = _DJANGO_HEAD.match(key)
        if found:
            heads[found[0]] += 1
    head, count = max(heads.items(), key=lambda item: item[1], default=(b"", 0))
    return head.decode(errors="replace") if number and count >= number * _SHARE_OF_KEYS else ""


@dataclass(frozen=True, slots=True)
class ImportOptions:
    """The way in which records are written. See the flags of the command."""

    strip: str = ""
    key_version: int | None = None
    raw: bool = False
    values: str = "auto"
    trusts_pickles: bool = False
    keeps_existing: bool = False
    dry_run: bool = False


class Importer:
    """Writes pages of records.

    Arguments:
        cache: the alias to write to.
        options: how keys and values are converted.

    Attributes:
        imported: how many records were written, or would be.
        left_out: how many were not, by reason.
        named: some of those that were refused or left out, for display.
    """

    def __init__(self, cache: KeyspaceCache, options: ImportOptions) -> None:
        self._cache, self._options = cache, options
        self._prefix = options.strip.encode()
        self._is_djangos = bool(_DJANGO_HEAD.fullmatch(self._prefix))
        self._sample: list[bytes] = []
        self._lasting = 0
        self.imported = 0
        self.left_out: Counter[str] = Counter()
        self.named: list[str] = []

    def add(self, page: Page) -> None:
        """Write a page. Raises :class:`KeyspaceError` if the store is full or unreachable."""
        self.left_out.update(page.skipped)
        for calls, rows in self._batches(page):
            if self._options.dry_run:
                self.imported += len(calls)
            else:
                self._write(calls, rows)
        self._add_collections([row for row in page.rows if row.words and row.key.startswith(self._prefix)])

    def _add_collections(self, rows: list[Row]) -> None:
        cache, options = self._cache, self._options
        target = Database(cache._alias_state.safe_engine.execute, cache._database)
        writer, lasting = CollectionWriter(target, keeps_existing=options.keeps_existing), set()
        for row in rows:
            with self._leaving_out(row):
                key, words = self._key(row.key[len(self._prefix) :]), self._words(row)
                if options.dry_run:
                    self.imported += sum(1 for _ in words) > 0
                    continue
                writer.put(key, row.form, words, 0 if options.raw else cache._alias_state.codec.flags, row.deadline_ms)
                if row.deadline_ms is None:
                    lasting.add(key)
        writer.flush()
        self.imported += len(writer.stored)
        self.left_out.update({"there already": writer.existing, "evicted, because the store is full": writer.evicted})
        for key in lasting.intersection(writer.stored):
            self._note(key)

    def _words(self, row: Row) -> Iterator[bytes]:
        """Yield the words of a collection, unchanged unless django-redis has serialized them."""
        options, codec = self._options, self._cache._alias_state.codec
        has_items = row.form in ("hash", "list")
        for index, word in enumerate(row.words() if row.words else ()):
            is_name_or_score = row.form in ("hash", "zset") and not index % 2
            if not is_name_or_score and not options.raw and options.values != "bytes":
                if options.values != "auto" or is_packed_pickle(word):
                    value = value_of(Row(b"", word), options.values, trusts_pickles=options.trusts_pickles)
                    word = encode_item(codec, value) if has_items else encode_member(value)
            if len(word) > (codec.limit_bytes if has_items and not is_name_or_score else MEMBER_BYTES_MAX):
                raise ValueTooLarge(f"One of its members has {len(word):,} bytes, which is too many.")
            yield word

    def gone(self) -> tuple[int, bool]:
        """Return how many of the imported records were evicted meanwhile, and whether that is exact.

        For a large import, only a random sample is checked.
        """
        missing = 0
        for start in range(0, len(self._sample), 1000):
            keys = self._sample[start : start + 1000]
            calls: list[Call] = [("exists", self._cache._database, key) for key in keys]
            missing += sum(answer == ("ok", False) for answer in map(tuple, self._cache._execute(("batch", calls))))
        if self._lasting <= len(self._sample):
            return missing, True
        return round(missing / len(self._sample) * self._lasting), False

    def _batches(self, page: Page) -> Iterator[tuple[list[Call], list[Row]]]:
        """Yield the page's writes, in portions that no node finds too large, each with the rows that it comes from."""
        calls: list[Call] = []
        rows: list[Row] = []
        size = 0
        presence = "absent" if self._options.keeps_existing else "always"
        for row in page.rows:
            if not row.key.startswith(self._prefix):
                self.left_out["without the prefix"] += 1
                continue
            if row.words or row.key.startswith(RESERVED_PREFIX):  # a node's Redis port lists the latter
                continue
            made = self._made(row)
            if made is None:
                continue
            key, value = made
            expire = None if row.deadline_ms is None else ("at", row.deadline_ms)
            if calls and size + len(value[2]) > _BATCH_BYTES_MAX:
                yield calls, rows
                calls, rows, size = [], [], 0
            calls.append(("set", self._cache._database, key, value, expire, presence))
            rows.append(row)
            size += len(value[2])
        if calls:
            yield calls, rows

    def _made(self, row: Row) -> tuple[bytes, Value] | None:
        """Return the key and the value to store, or None if the record is left out."""
        with self._leaving_out(row):
            return self._key(row.key[len(self._prefix) :]), self._value(row)
        return None

    @contextlib.contextmanager
    def _leaving_out(self, row: Row) -> Iterator[None]:
        """Count a row that cannot be converted."""
        try:
            yield
        except SkippedRecord as left_out:
            self._leave_out(row, str(left_out), "")
        except LocalError as error:
            self._leave_out(row, "refused", str(error))
        except UnicodeDecodeError as error:
            what = "The key is" if error.object == row.key[len(self._prefix) :] else "The value is"
            self._leave_out(row, "refused", f"{what} not UTF-8: use --values bytes, or --raw for keys.")

    def _key(self, key: bytes) -> bytes:
        if not self._options.raw:
            return self._cache._key(key.decode(), self._options.key_version)
        check_key("key", key)
        return key

    def _value(self, row: Row) -> Value:
        # Clients that read the raw records unpickle them themselves.
        values = "bytes" if self._options.raw and self._options.values == "auto" and row.value[:1] == b"\x80" else None
        value = value_of(
            row,
            values or self._options.values,
            trusts_pickles=self._options.trusts_pickles,
            is_djangos=self._is_djangos,
        )
        tag, flags, encoded = self._cache._encode(value)
        return (tag, flags & ~Flag.EVICTABLE if self._options.raw else flags, encoded)

    def _write(self, calls: list[Call], rows: Iterable[Row]) -> None:
        answers = self._cache._execute(("batch", calls))
        for call, row, (word, answer) in zip(calls, rows, answers, strict=True):
            if word == "no-space":
                raise NoSpace(answer)
            if word != "ok":
                self._leave_out(row, "refused", answer)
            elif not answer:
                self.left_out["there already"] += 1
            else:
                self.imported += 1
                if row.deadline_ms is None:
                    self._note(call[2])

    def _note(self, key: bytes) -> None:
        """Keep a random sample of the keys, to check at the end whether they were evicted."""
        self._lasting += 1
        if len(self._sample) < _SAMPLE_KEYS:
            self._sample.append(key)
        elif (place := random.randrange(self._lasting)) < _SAMPLE_KEYS:
            self._sample[place] = key

    def _leave_out(self, row: Row, reason: str, why: str) -> None:
        self.left_out[reason] += 1
        if len(self.named) < _NAMED_MAX:
            self.named.append(f"{shown(row.key, 60)}: {why or reason}")
