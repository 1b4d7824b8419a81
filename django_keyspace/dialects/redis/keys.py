"""Redis commands on keys, expiries and whole databases."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from functools import partial
from hashlib import blake2b
from threading import Lock
from typing import Any, Final

from django_keyspace.dialects.redis.protocol import OK, ErrorReply, Status
from django_keyspace.dialects.redis.table import (
    ALL_KEYS,
    ONE_KEY,
    Context,
    NeedsIsolation,
    command,
    syntax_error,
)
from django_keyspace.dialects.redis.values import integer_of
from django_keyspace.exceptions import ValueTooLarge
from django_keyspace.operations import AFTER, DEADLINE_MS_MAX, INT64_MIN, KEY_BYTES_MAX, PAGE_ROWS_MAX, Expire, ops
from django_keyspace.operations.collections import ADD_COMMANDS, MEMBERS_PER_CALL_MAX, collection_call
from django_keyspace.operations.range_scans import RangeScan
from django_keyspace.operations.searches import count_keys
from django_keyspace.operations.steps import Steps
from django_keyspace.protocol.redis_patterns import Pattern
from django_keyspace.store.collections import size_of
from django_keyspace.store.records.record import COLLECTION_TYPES, FLAGS_AT, TYPE_AT, Flag, deadline_of, payload_of

CURSORS_MAX: Final = 10_000
ROWS_DEFAULT: Final = 10


@command("del", -2, "write", ALL_KEYS)
def delete(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    return (yield from ops.delete_many(context.database, tuple(arguments)))


command("unlink", -2, "write", ALL_KEYS)(delete)


@command("exists", -2, "read", ALL_KEYS)
def exists(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    if context.is_isolated:
        found = 0
        for key in arguments:
            found += yield from ops.exists(context.database, key)
        return found
    try:
        records = yield from ops.get_many(context.database, tuple(arguments))
    except ValueTooLarge:
        raise NeedsIsolation from None  # which checks one key at a time
    return len(records) - records.count(None)


command("touch", -2, "read", ALL_KEYS)(exists)


@command("type", 2, "read", ONE_KEY)
def type_(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    record = yield from ops.get(context.database, arguments[0])
    return Status("none" if record is None else _type_of(record))


def _type_of(record: bytes) -> str:
    return COLLECTION_TYPES.get(record[TYPE_AT], "string")


@command("rename", 3, "write", (1, 2, 1))
def rename(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    if not (yield from ops.rename(context.database, *arguments)):
        raise ErrorReply("ERR no such key")
    return OK


@command("renamenx", 3, "change", (1, 2, 1))
def renamenx(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    if (yield from context.read_for_update(arguments[0])) is None:
        raise ErrorReply("ERR no such key")
    if (yield from ops.exists(context.database, arguments[1])):
        return 0
    return int((yield from ops.rename(context.database, *arguments)))


@command("copy", -3, "change", (1, 2, 1))
def copy(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    key, new_key, *options = arguments
    database = context.database
    replaces = False
    words = iter(options)
    for word in map(bytes.upper, words):
        if word == b"REPLACE":
            replaces = True
        elif word == b"DB" and (number := next(words, None)) is not None:
            if not 0 <= (database := integer_of(number)) < context.limits.databases:
                raise ErrorReply("ERR DB index is out of range")
        else:
            raise syntax_error()
    if (context.database, key) == (database, new_key):
        raise ErrorReply("ERR source and destination objects are the same")
    record = yield from context.read_for_update(key)
    if record is None:
        return 0
    if not replaces:
        is_taken = yield from ops.exists(database, new_key)
        if is_taken:
            return 0
    (deadline_ms,) = deadline_of(record)
    flags = record[FLAGS_AT] & ~int(Flag.OVERLAID | Flag.PAGED)
    expire = ("at", deadline_ms) if deadline_ms else None
    if record[TYPE_AT] not in COLLECTION_TYPES:
        yield from ops.set(database, new_key, (record[TYPE_AT], flags, payload_of(record)), expire, "always")
        return 1
    yield from ops.delete(database, new_key)
    cursor = b"0"
    pending: list[bytes] = []
    while portion := (yield collection_call(context.database, "portion", [key, cursor])):
        type_name, _, cursor, found = portion
        pending += found
        # Few large writes rewrite fewer pages. An even size keeps each pair together.
        while len(pending) >= MEMBERS_PER_CALL_MAX or (pending and cursor == b"0"):
            part, pending = pending[:MEMBERS_PER_CALL_MAX], pending[MEMBERS_PER_CALL_MAX:]
            yield collection_call(database, ADD_COMMANDS[type_name], [new_key, *part], flags, expire)
        if cursor == b"0":
            return 1
    return 0


# --- Deadlines


def _expire(name: str, context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    key, time, *words = arguments
    conditions = _conditions(words)
    time_ms = integer_of(time) * (1 if name.startswith("p") else 1000)
    is_absolute = name.endswith("at")
    if not INT64_MIN <= time_ms <= DEADLINE_MS_MAX:
        raise ErrorReply(f"ERR invalid expire time in '{name}' command")
    if conditions:
        record = yield from context.read_for_update(key)
        new_ms = time_ms if is_absolute else context.now_ms() + time_ms
        if record is None or not _allows(conditions, deadline_of(record)[0], new_ms):
            return 0
    expire: Expire = time_ms
    if time_ms <= 0:  # deletes the key
        expire = 0
    elif is_absolute:
        expire = "at", time_ms
    has_existed = yield from ops.touch(context.database, key, expire)
    return int(has_existed)


def _conditions(words: Sequence[bytes]) -> set[bytes]:
    """Return the options of ``EXPIRE``. Raises :class:`ErrorReply`."""
    found = {word.upper() for word in words}
    for word in words:
        if word.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise ErrorReply(f"ERR Unsupported option {word[:128].decode(errors='replace')}")
    if b"NX" in found and len(found) > 1:
        raise ErrorReply("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= found:
        raise ErrorReply("ERR GT and LT options at the same time are not compatible")
    return found


def _allows(conditions: set[bytes], old_ms: int, new_ms: int) -> bool:
    """Return True if the options of ``EXPIRE`` allow the change. An ``old_ms`` of 0 means that the key never expires."""
    if not old_ms:
        return conditions <= {b"NX", b"LT"}
    holds = {b"NX": False, b"XX": True, b"GT": new_ms > old_ms, b"LT": new_ms < old_ms}
    return all(holds[condition] for condition in conditions)


for _name in ("expire", "pexpire", "expireat", "pexpireat"):
    command(_name, -3, "change", ONE_KEY)(partial(_expire, _name))


@command("persist", 2, "write", ONE_KEY)
def persist(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    database = context.database
    key = arguments[0]
    _, (record, _) = yield from ops.atomic((), (("get", database, key), ("touch", database, key, None)))
    return int(record is not None and deadline_of(record)[0] != 0)


@command("pttl", 2, "read", ONE_KEY)
def pttl(context: Context, arguments: Sequence[bytes]) -> Steps[int]:
    left_ms = yield from ops.ttl(context.database, arguments[0])
    return -2 if left_ms is None else left_ms


@command("ttl", 2, "read", ONE_KEY)
def ttl(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    left_ms = yield from pttl(context, arguments)
    return left_ms if left_ms < 0 else (left_ms + 500) // 1000


@command("pexpiretime", 2, "read", ONE_KEY)
def pexpiretime(context: Context, arguments: Sequence[bytes]) -> Steps[int]:
    record = yield from ops.get(context.database, arguments[0])
    if record is None:
        return -2
    deadline_ms: int = deadline_of(record)[0]
    return deadline_ms or -1  # -1 says that the key never expires


@command("expiretime", 2, "read", ONE_KEY)
def expiretime(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    moment_ms = yield from pexpiretime(context, arguments)
    return moment_ms if moment_ms < 0 else (moment_ms + 500) // 1000


# --- All keys


class Cursors:
    """Maps the numeric cursors of ``SCAN`` to keys. Connections and the threads of scripts share them."""

    def __init__(self) -> None:
        self._keys: OrderedDict[int, bytes] = OrderedDict()
        self._lock = Lock()

    def put(self, key: bytes) -> int:
        """Return the cursor of a key. It has 53 bits, since JavaScript clients keep it in a double."""
        number = int.from_bytes(blake2b(key, digest_size=8).digest()) >> 11 or 1
        with self._lock:
            self._keys[number] = key
            self._keys.move_to_end(number)
            if len(self._keys) > CURSORS_MAX:
                self._keys.popitem(last=False)
        return number

    def key(self, number: int) -> bytes:
        """Return the key of a cursor. Raises :class:`ErrorReply` if the cursor is unknown or too old."""
        found = self._keys.get(number)
        if found is None:
            raise ErrorReply("ERR invalid cursor")
        return found


_cursors: Final = Cursors()
ANY: Final = Pattern(b"*")


def _pattern(text: bytes) -> Pattern:
    if len(text) > KEY_BYTES_MAX:
        raise ErrorReply(f"ERR the pattern is longer than {KEY_BYTES_MAX:,} bytes")
    return Pattern(text)


@command("scan", -2, "read")
def scan(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    cursor, *options = arguments
    if len(options) % 2:
        raise syntax_error()
    if not cursor.isdigit() or len(cursor) > 20:  # a 64-bit number has at most 20 digits
        raise ErrorReply("ERR invalid cursor")
    pattern = ANY
    rows = ROWS_DEFAULT
    wanted = None
    for word, option in zip(map(bytes.upper, options[::2]), options[1::2], strict=True):
        if word == b"MATCH":
            pattern = _pattern(option)
        elif word == b"COUNT":
            rows = integer_of(option)
        elif word == b"TYPE":
            wanted = option.lower().decode("latin-1")
        else:
            raise syntax_error()
    if rows < 1:
        raise syntax_error()
    start = _cursors.key(int(cursor)) if int(cursor) else b""
    skip = AFTER if start else False
    page: list[Any]
    page, more = yield from ops.list_page(
        context.database, pattern.prefix, start, skip, True, min(rows, PAGE_ROWS_MAX), wanted is not None
    )
    keys = page if wanted is None else [key for key, _ in page]
    place = _cursors.put(keys[-1]) if more and keys else 0
    if wanted is not None:
        keys = [key for key, record in page if _type_of(record) == wanted]
    return [b"%d" % place, pattern.filter(keys)]


@command("keys", 2, "multistep")
def keys(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    pattern = _pattern(arguments[0])
    found: list[bytes] = []
    pages = RangeScan(context.database, pattern.prefix)
    budget = context.reply_budget()
    for call in pages:
        found += budget.spend(pattern.filter(pages.take((yield call))))
    return found


@command("dbsize", 1, "multistep")
def dbsize(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    return count_keys(context.database)


def _check_flush_mode(arguments: Sequence[bytes]) -> None:
    modes = [word.upper() for word in arguments]
    if modes not in ([], [b"ASYNC"], [b"SYNC"]):
        raise syntax_error()


# Not of the kind "write": a leader runs a forwarded clear on a thread, where later writes would overtake it.
@command("flushdb", -1, "change")
def flushdb(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    _check_flush_mode(arguments)
    yield from ops.clear(context.database, True)
    return OK


@command("flushall", -1, "write")
def flushall(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    _check_flush_mode(arguments)
    yield from ops.batch(tuple(("clear", database, True) for database in range(context.limits.databases)))
    return OK


@command("memory", -2, "read", (2, 2, 1))
def memory(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    """``MEMORY USAGE``: the stored size of a record."""
    if arguments[0].upper() != b"USAGE" or len(arguments) not in (2, 4):
        raise ErrorReply("ERR unknown subcommand or wrong number of arguments for 'memory'. Use MEMORY USAGE key.")
    key = arguments[1]
    record = yield from ops.get(context.database, key)
    if record is None:
        return None
    record_bytes = size_of(record) if record[TYPE_AT] in COLLECTION_TYPES else len(record)
    return len(key) + record_bytes
