"""Redis commands on keys, expiries and whole databases.

Each command's function takes the client's context and the arguments after the command's name. It returns a generator
that yields operations for the store, receives their results, and returns the reply.

A command that writes depending on what it has read must run *in isolation*, where all its operations are atomic
together. Elsewhere, ``context.read_for_update`` raises ``NeedsIsolation``, and the caller runs the command again in
isolation. A record's *deadline* is the time of its expiry in milliseconds since the epoch, or 0 if it never expires.
"""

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
    """``EXISTS key ...``: return how many of the keys exist."""
    if context.is_isolated:
        existing_count = 0
        for key in arguments:
            existing_count += yield from ops.exists(context.database, key)
        return existing_count
    # A "read" command may use only one operation. This one returns the values too, which may not fit in a reply.
    try:
        records = yield from ops.get_many(context.database, tuple(arguments))
    except ValueTooLarge:
        raise NeedsIsolation from None  # which checks one key at a time
    return len(records) - records.count(None)


command("touch", -2, "read", ALL_KEYS)(exists)


@command("type", 2, "read", ONE_KEY)
def type_(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    record = yield from ops.get(context.database, arguments[0])
    return Status("none" if record is None else _redis_type_of(record))


def _redis_type_of(record: bytes) -> str:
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
    """``COPY source destination [DB number] [REPLACE]``: copy a value with its expiry.

    Returns 1, or 0 if the source is missing, or if the destination exists and ``REPLACE`` was not given.
    """
    key, new_key, *options = arguments
    new_database = context.database
    replaces = False
    remaining_options = iter(options)
    for option in map(bytes.upper, remaining_options):
        if option == b"REPLACE":
            replaces = True
        elif option == b"DB" and (database_text := next(remaining_options, None)) is not None:
            if not 0 <= (new_database := integer_of(database_text)) < context.limits.databases:
                raise ErrorReply("ERR DB index is out of range")
        else:
            raise syntax_error()
    if (context.database, key) == (new_database, new_key):
        raise ErrorReply("ERR source and destination objects are the same")
    record = yield from context.read_for_update(key)
    if record is None:
        return 0
    if not replaces:
        is_taken = yield from ops.exists(new_database, new_key)
        if is_taken:
            return 0
    (deadline_ms,) = deadline_of(record)
    # These two flags describe the source: its key has an expiry of its own, or its data is stored in pages.
    flags = record[FLAGS_AT] & ~int(Flag.OVERLAID | Flag.PAGED)
    expire = ("at", deadline_ms) if deadline_ms else None
    if record[TYPE_AT] not in COLLECTION_TYPES:
        yield from ops.set(new_database, new_key, (record[TYPE_AT], flags, payload_of(record)), expire, "always")
        return 1
    # A collection is read in portions, and rebuilt with the command that adds to its type, such as HSET.
    # As in SCAN, the cursor "0" marks both the start and the end.
    yield from ops.delete(new_database, new_key)
    cursor = b"0"
    unwritten_words: list[bytes] = []
    while portion := (yield collection_call(context.database, "portion", [key, cursor])):
        type_name, _, cursor, words = portion
        unwritten_words += words
        # Few large writes rewrite fewer pages. An even size keeps each pair together.
        while len(unwritten_words) >= MEMBERS_PER_CALL_MAX or (unwritten_words and cursor == b"0"):
            chunk, unwritten_words = unwritten_words[:MEMBERS_PER_CALL_MAX], unwritten_words[MEMBERS_PER_CALL_MAX:]
            yield collection_call(new_database, ADD_COMMANDS[type_name], [new_key, *chunk], flags, expire)
        if cursor == b"0":
            return 1
    return 0


# --- Deadlines


def _expire(command_name: str, context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    """Run ``EXPIRE key time [NX|XX|GT|LT]``, or its variant ``PEXPIRE``, ``EXPIREAT`` or ``PEXPIREAT``.

    Names that begin with P take milliseconds, and those that end in AT take a time since the epoch. Returns 1, or 0 if
    the key is missing or an option prevents the change.
    """
    key, time_text, *options = arguments
    conditions = _parse_expire_conditions(options)
    time_ms = integer_of(time_text) * (1 if command_name.startswith("p") else 1000)
    is_absolute = command_name.endswith("at")
    if not INT64_MIN <= time_ms <= DEADLINE_MS_MAX:
        raise ErrorReply(f"ERR invalid expire time in '{command_name}' command")
    # Only the options depend on the old deadline, so a plain EXPIRE needs no read.
    if conditions:
        record = yield from context.read_for_update(key)
        new_deadline_ms = time_ms if is_absolute else context.now_ms() + time_ms
        if record is None or not _conditions_allow(conditions, deadline_of(record)[0], new_deadline_ms):
            return 0
    # The store takes an expiry as milliseconds from now, or as ("at", milliseconds since the epoch).
    expire: Expire = time_ms
    if time_ms <= 0:  # deletes the key
        expire = 0
    elif is_absolute:
        expire = "at", time_ms
    key_exists = yield from ops.touch(context.database, key, expire)
    return int(key_exists)


def _parse_expire_conditions(words: Sequence[bytes]) -> set[bytes]:
    """Return the options of ``EXPIRE`` in uppercase. Raises :class:`ErrorReply` for unknown or conflicting ones."""
    conditions = {word.upper() for word in words}
    for word in words:
        if word.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise ErrorReply(f"ERR Unsupported option {word[:128].decode(errors='replace')}")
    if b"NX" in conditions and len(conditions) > 1:
        raise ErrorReply("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= conditions:
        raise ErrorReply("ERR GT and LT options at the same time are not compatible")
    return conditions


def _conditions_allow(conditions: set[bytes], old_ms: int, new_ms: int) -> bool:
    """Return True if the options of ``EXPIRE`` allow the change. An ``old_ms`` of 0 means that the key never expires."""
    if not old_ms:
        return conditions <= {b"NX", b"LT"}
    is_met = {b"NX": False, b"XX": True, b"GT": new_ms > old_ms, b"LT": new_ms < old_ms}
    return all(is_met[condition] for condition in conditions)


for _name in ("expire", "pexpire", "expireat", "pexpireat"):
    command(_name, -3, "change", ONE_KEY)(partial(_expire, _name))


@command("persist", 2, "write", ONE_KEY)
def persist(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    """``PERSIST key``: remove the key's expiry. Returns 1 if it had one."""
    database = context.database
    key = arguments[0]
    _, (record, _) = yield from ops.atomic((), (("get", database, key), ("touch", database, key, None)))
    return int(record is not None and deadline_of(record)[0] != 0)


@command("pttl", 2, "read", ONE_KEY)
def pttl(context: Context, arguments: Sequence[bytes]) -> Steps[int]:
    """``PTTL key``: return the milliseconds left, -1 if the key never expires, or -2 if it is missing."""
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
        key = self._keys.get(number)
        if key is None:
            raise ErrorReply("ERR invalid cursor")
        return key


_cursors: Final = Cursors()
ANY: Final = Pattern(b"*")


def _compile_pattern(text: bytes) -> Pattern:
    if len(text) > KEY_BYTES_MAX:
        raise ErrorReply(f"ERR the pattern is longer than {KEY_BYTES_MAX:,} bytes")
    return Pattern(text)


@command("scan", -2, "read")
def scan(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    """``SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]``: return the next cursor and one page of keys.

    A cursor stands for the last key of the previous page, and 0 for both the start and the end. As in Redis, the
    filters apply after the page is read, so a page may be empty before the scan ends.
    """
    cursor, *options = arguments
    if len(options) % 2:
        raise syntax_error()
    if not cursor.isdigit() or len(cursor) > 20:  # a 64-bit number has at most 20 digits
        raise ErrorReply("ERR invalid cursor")
    pattern = ANY
    count = ROWS_DEFAULT
    type_filter = None
    for option_name, option_value in zip(map(bytes.upper, options[::2]), options[1::2], strict=True):
        if option_name == b"MATCH":
            pattern = _compile_pattern(option_value)
        elif option_name == b"COUNT":
            count = integer_of(option_value)
        elif option_name == b"TYPE":
            type_filter = option_value.lower().decode("latin-1")
        else:
            raise syntax_error()
    if count < 1:
        raise syntax_error()
    # Redis' cursors are numbers, so ``_cursors`` remembers which key each one stands for.
    start_key = _cursors.key(int(cursor)) if int(cursor) else b""
    skip = AFTER if start_key else False
    page: list[Any]
    # List forwards. With TYPE, the page holds pairs of key and record, because the record has the type.
    page, has_more = yield from ops.list_page(
        context.database, pattern.prefix, start_key, skip, True, min(count, PAGE_ROWS_MAX), type_filter is not None
    )
    keys = page if type_filter is None else [key for key, _ in page]
    next_cursor = _cursors.put(keys[-1]) if has_more and keys else 0
    if type_filter is not None:
        keys = [key for key, record in page if _redis_type_of(record) == type_filter]
    return [b"%d" % next_cursor, pattern.filter(keys)]


@command("keys", 2, "multistep")
def keys(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    """``KEYS pattern``: return all matching keys, unless they exceed the size limit of a reply."""
    pattern = _compile_pattern(arguments[0])
    matching_keys: list[bytes] = []
    pages = RangeScan(context.database, pattern.prefix)
    budget = context.reply_budget()
    for call in pages:
        matching_keys += budget.spend(pattern.filter(pages.take((yield call))))
    return matching_keys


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
