"""The host's side of ``library/original/``, which runs Lua files written for Kyoto Tycoon and Tokyo Tyrant.

These servers store bytes without a type, so everything is read and written as plain bytes here: see ``plain_values.py``.
"""

import copy
import logging
import os
from typing import Any, Final

from django_keyspace import __version__
from django_keyspace.exceptions import InvalidArgument
from django_keyspace.operations import AFTER, MODELS_BASE, Expire, Value
from django_keyspace.operations.searches import match_regex, match_similar
from django_keyspace.protocol.kyoto_report import NEVER_S
from django_keyspace.scripting import texts
from django_keyspace.scripting.database import (
    ScriptDatabase,
    expire_of,
    float_of,
    integer_of,
    methods_of,
    read_budget,
)
from django_keyspace.scripting.stash import StashView
from django_keyspace.scripting.view import Condition
from django_keyspace.store.records.plain_values import is_integer, plain_bytes, text_type_of
from django_keyspace.store.records.record import TYPE_AT, ValueType, deadline_of

logger = logging.getLogger("django_keyspace.scripts")

MOMENT_S: Final = 10**9
"""Larger expiries are timestamps, since scripts pass the expiry that they read to their next write."""
LINES_MAX: Final = 100
LINE_CHARACTERS_MAX: Final = 1000
_LEVELS: Final = {b"debug": logging.DEBUG, b"error": logging.ERROR}


class OriginalsDatabase(ScriptDatabase):
    """Adds the methods that Kyoto Tycoon and Tokyo Tyrant scripts need.

    Arguments:
        stash: the volatile records, as this run sees them.
        more: the arguments of :class:`ScriptDatabase`.

    Attributes:
        stash: the script's view of the stash, which is applied if the script succeeds.
        lines: ``(level, text)`` for the log.
    """

    def __init__(self, stash: StashView, *more: Any) -> None:
        super().__init__(*more)
        self.stash = stash
        self.lines: list[tuple[int, str]] = []
        self._savepoint: int | None = None
        self._other_databases: dict[int, OriginalsDatabase] = {}

    def log_lines(self) -> None:
        """Log the script's messages."""
        for level, text in self.lines:
            logger.log(level, "%s", text)

    def conditions(self) -> list[tuple[int, Condition]]:
        """Return conditions that hold while everything that the script has read is unchanged."""
        conditions = super().conditions()
        for other in self._other_databases.values():
            conditions += ScriptDatabase.conditions(other)
        return conditions

    # ------------------------------------------------------------------------------------------- the server

    def about(self) -> dict[str, Any]:
        """Describe the server. An alias with a prefix has one database."""
        numbers = (
            [self._number] if self._prefix else [n for n in sorted(self._environment.databases) if n < MODELS_BASE]
        )
        return {"version": __version__, "process": os.getpid(), "number": self._number, "databases": numbers}

    def within(self, number: Any, name: bytes, *arguments: Any) -> Any:
        """Run a method on another database."""
        if name == b"within" or self._prefix:
            raise InvalidArgument(f"there is no database {number}")
        return self.methods[name.decode()](self._database(number), *arguments)

    def _database(self, number: int) -> OriginalsDatabase:
        """Return the object for another database of the store. Its reads and writes become part of this script's commit."""
        if number == self._number:
            return self
        if number not in self._environment.databases or number >= MODELS_BASE:
            raise InvalidArgument(f"there is no database {number}")
        if number not in self._other_databases:
            other = copy.copy(self)  # with the same view, calls and context
            other._number = number
            self._other_databases[number] = other
            self._view.watch(self._environment.databases[number])
        return self._other_databases[number]

    def log(self, kind: bytes, text: bytes) -> None:
        """Keep a line for the log."""
        if len(self.lines) < LINES_MAX:
            line = text.decode(errors="replace")[:LINE_CHARACTERS_MAX]
            printable = "".join(map(_printable, line))
            self.lines.append((_LEVELS.get(kind, logging.INFO), printable))

    # ------------------------------------------------------------------------------------------- records

    def _plain(self, record: bytes) -> list[Any]:
        """Return a record's bytes, and when it expires."""
        (deadline_ms,) = deadline_of(record)
        expires_s = -(-deadline_ms // 1000) if deadline_ms else NEVER_S
        return [plain_bytes(record, self._environment.limits.value_bytes_max), expires_s]

    def _typed(self, data: bytes) -> Value:
        """Return bytes as a value to store. If they spell an integer, they are stored as one."""
        value_type = int(ValueType.INTEGER) if is_integer(data) else self._value_type or text_type_of(data)
        return value_type, self._flags, data

    def record(self, key: Any) -> list[Any] | None:
        """Return the bytes under a key and when they expire, or nil."""
        record = self._read("get", self._key(key))
        return None if record is None else self._plain(record)

    def take(self, key: Any) -> list[Any] | None:
        """Like :meth:`record`, and delete the key. A collection or a value with tags is kept."""
        record = self._read("get", self._key(key))
        if record is None or record[TYPE_AT] == ValueType.PLACEHOLDER:
            return None
        row = self._plain(record)
        self.remove(key)
        return row

    def put(self, key: Any, data: bytes, expires_s: Any, presence: bytes) -> bool:
        """Store bytes always, or only if the key is absent or present. Returns whether they were stored."""
        expiry = _expire_of_original(expires_s)
        is_blind = presence == b"always" and expires_s != b"keep"
        return bool(self._write("set", self._key(key), self._typed(data), expiry, presence.decode(), is_blind=is_blind))

    def count_up(self, key: Any, by: Any, base: Any, expires_s: Any) -> int:
        """Add to an integer. A missing key starts at ``base``, or is an error if that is nil."""
        base = None if base is None else integer_of(base, 0)
        return int(self._write("incr", self._key(key), integer_of(by, 0), base, _expire_change(expires_s), self._flags))

    def count_up_float(self, key: Any, by: Any, base: Any, expires_s: Any) -> float:
        """Like :meth:`count_up`, for floats."""
        base = None if base is None else float_of(base, 0.0)
        return float(
            self._write("incr_float", self._key(key), float_of(by, 0.0), base, _expire_change(expires_s), self._flags)
        )

    def rows(self, prefix: Any, start: Any, skip: Any, forward: Any, rows: Any) -> dict[str, Any]:
        """Return one page of ``{key, bytes, expiry}``, and whether there are more."""
        stored_prefix = self._prefixed(prefix)
        skip_mode = AFTER if skip else False
        listed, has_more = self._read(
            "list", stored_prefix, self._key(start) if start else b"", skip_mode, bool(forward), rows, True
        )
        plain_rows = ([key[len(self._prefix) :], *self._plain(record)] for key, record in listed)
        return {"rows": read_budget().collect(plain_rows), "more": has_more}

    def match_regex(self, pattern: Any, most: Any) -> list[bytes]:
        """Return keys in which a regular expression is found."""
        keys = self._run(read_budget().run(match_regex(self._number, self._prefix, pattern, integer_of(most, -1))))
        return [key[len(self._prefix) :] for key in keys]

    def match_similar(self, origin: Any, distance: Any, most: Any) -> list[bytes]:
        """Return keys within an edit distance of a word, the nearest first."""
        steps = match_similar(self._number, self._prefix, origin, integer_of(distance, 1), integer_of(most, -1))
        return [key[len(self._prefix) :] for _, key in self._run(read_budget().run(steps))]

    def begin(self) -> bool:
        """Set a savepoint. Returns false if there is one already."""
        if self._savepoint is not None:
            return False
        self._savepoint = len(self.calls)
        self._view.begin_savepoint()
        return True

    def finish(self, commits: Any) -> bool:
        """Keep or undo the writes since the savepoint. Returns false if there is none."""
        if self._savepoint is None:
            return False
        if not commits:
            del self.calls[self._savepoint :]
        self._savepoint = None
        self._view.end_savepoint(commit=bool(commits))
        return True

    # ------------------------------------------------------------------------------------------- volatile records

    def stash_get(self, key: bytes) -> bytes | None:
        """Return the bytes under a key of the stash, or nil."""
        return self.stash.get(key)

    def stash_put(self, key: bytes, data: bytes | None) -> bool:
        """Store bytes in the stash; nil deletes. Returns whether the key existed."""
        return self.stash.put(key, data)

    def stash_clear(self) -> None:
        """Delete all records of the stash."""
        self.stash.clear()

    def stash_rows(self, skipped: int) -> list[list[bytes]]:
        """Return one page of the stash: keys and bytes."""
        return self.stash.rows(skipped)

    def place(self, *key: Any) -> bytes | None:
        """Return the position of Tokyo Tyrant's iterator, after setting it if a key is given."""
        if key:
            (self.stash.place,) = key
        return self.stash.place

    # ------------------------------------------------------------------------------------------- texts

    def codec(self, mode: bytes, text: bytes) -> bytes:
        """Encode or decode a text."""
        return texts.codec(mode.decode(errors="replace"), text)

    def digest(self, mode: bytes, text: bytes) -> bytes | int:
        """Return the checksum of a text."""
        return texts.digest(mode.decode(errors="replace"), text)

    def regex(self, text: bytes, pattern: bytes, other: bytes | None = None) -> bool | bytes:
        """Return whether a pattern matches, or with ``other``, the text with all matches replaced."""
        return texts.replaced(text, pattern, other) if other is not None else texts.is_found(text, pattern)


OriginalsDatabase.methods = {**ScriptDatabase.methods, **methods_of(OriginalsDatabase)}


def _expire_of_original(expires_s: Any) -> Expire:
    """Return the operation's ``expire`` for a script's expiry: nil (never), seconds from now, or a timestamp."""
    if expires_s is not None and expires_s != b"keep" and not isinstance(expires_s, bytes):
        if expires_s >= NEVER_S:
            return None
        if expires_s >= MOMENT_S:
            # expire_of() takes a negative number for a timestamp.
            expires_s = -expires_s
    return expire_of(expires_s)


def _expire_change(expires_s: Any) -> Any:
    """Convert an expiry for operations that keep the existing one by default."""
    return None if expires_s == b"keep" else ("set", _expire_of_original(expires_s))


def _printable(letter: str) -> str:
    """Return a character, or its escape sequence, so that a script cannot forge lines of the log."""
    return letter if letter.isprintable() else repr(letter)[1:-1]
