"""Redis' commands on strings and counters.

Each command's function takes the client's context and the arguments after the command's name. It returns a generator
that yields operations for the store, receives their results, and returns the reply.

A command that writes depending on what it has read must run *in isolation*, where all its operations are atomic
together. Elsewhere it raises ``NeedsIsolation``, and the caller runs it again in isolation.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from django_keyspace.dialects.redis.errors import OVERFLOW, VALUE_ERRORS
from django_keyspace.dialects.redis.protocol import OK, ErrorReply
from django_keyspace.dialects.redis.table import (
    ALL_KEYS,
    ONE_KEY,
    Context,
    NeedsIsolation,
    arity_error,
    command,
    syntax_error,
)
from django_keyspace.dialects.redis.values import (
    EVICTABLE,
    float_value,
    integer_of,
    piece_of,
    value_of,
)
from django_keyspace.exceptions import NotANumber, WrongType
from django_keyspace.operations import DEADLINE_MS_MAX, INT64_MAX, INT64_MIN, KEEP, Call, Expire, Value, ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.collections.words import add_floats, float_text
from django_keyspace.store.concurrency.switch_interval import with_short_interval
from django_keyspace.store.records.record import (
    COLLECTION_TYPES,
    REDIS_KEY,
    TYPE_AT,
    Flag,
    is_redis_key,
    unchanged,
    unpack_header,
)

_EXPIRY_OPTIONS: Final = frozenset({b"EX", b"PX", b"EXAT", b"PXAT"})


@command("get", 2, "read", ONE_KEY)
def get(context: Context, arguments: Sequence[bytes]) -> Steps[bytes | None]:
    record = yield from ops.get(context.database, arguments[0])
    return context.data_of(record)


@command("mget", -2, "read", ALL_KEYS)
def mget(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    records = yield from ops.get_many(context.database, tuple(arguments))
    strings = (None if record and record[TYPE_AT] in COLLECTION_TYPES else record for record in records)
    return with_short_interval(context.reply_budget().collect, map(context.data_of, strings))


@command("strlen", 2, "read", ONE_KEY)
def strlen(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    return len((yield from get(context, arguments)) or b"")


@command("getrange", 4, "read", ONE_KEY)
def getrange(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    """``GETRANGE key start end``: return a substring that includes both ends. Negative indexes count from the end."""
    begin, end = map(integer_of, arguments[1:])
    data = (yield from get(context, arguments)) or b""
    if end < begin < 0:
        return b""
    begin, end = (max(index + len(data), 0) if index < 0 else index for index in (begin, end))
    return data[begin : end + 1]


def expire_of(unit: bytes, text: bytes, name: str) -> Expire:
    """Parse an expiry option such as ``EX 10``. Raises :class:`ErrorReply`."""
    number = integer_of(text) * (1 if unit.startswith(b"P") else 1000)
    if not 0 < number <= DEADLINE_MS_MAX:
        raise ErrorReply(f"ERR invalid expire time in '{name}' command")
    return ("at", number) if unit.endswith(b"AT") else number


def _parse_options(words: Sequence[bytes], *allowed: bytes) -> tuple[set[bytes], tuple[bytes, bytes] | None]:
    """Parse the options of ``SET`` or ``GETEX``: an expiry such as ``EX 10``, and the ``allowed`` flags.

    Returns their names in uppercase, and the expiry option with its argument, or None. For example, ``nx ex 10`` gives
    ``({b"NX", b"EX"}, (b"EX", b"10"))``.
    """
    names: set[bytes] = set()
    expiry = None
    remaining = iter(words)
    for name in map(bytes.upper, remaining):
        names.add(name)
        if name in _EXPIRY_OPTIONS and (time_text := next(remaining, None)) is not None:
            expiry = name, time_text
        elif name not in allowed:
            raise syntax_error()
    if len(names) > 1:
        # All other options set the expiry, including KEEPTTL and PERSIST.
        expiry_names = names - {b"NX", b"XX", b"GET"}
        if names >= {b"NX", b"XX"} or len(expiry_names) > 1:  # options that contradict each other
            raise syntax_error()
    return names, expiry


def _write_and_get_old_string(context: Context, key: bytes, write: Call) -> Steps[bytes | None]:
    """Apply a write atomically, and return the string that the key had before, or None.

    If the key holds a collection, the operation ``length`` raises ``WrongType``, so that the write is not applied.
    """
    _, results = yield from ops.atomic((), (("length", context.database, key), ("get", context.database, key), write))
    return context.data_of(results[1])


@command("set", -3, "write", ONE_KEY)
def set_(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    """``SET key value [NX|XX] [GET] [EX|PX|EXAT|PXAT time | KEEPTTL]``.

    Returns ``OK``, or null if ``NX`` or ``XX`` prevents the write. With ``GET``, returns the old string instead.
    """
    key, data, *words = arguments
    options, expiry = _parse_options(words, b"NX", b"XX", b"GET", b"KEEPTTL")
    expire: Expire = None
    if expiry:
        expire = expire_of(*expiry, "set")
    elif b"KEEPTTL" in options:
        expire = KEEP
    presence = "always"
    if b"NX" in options:
        presence = "absent"
    elif b"XX" in options:
        presence = "present"
    call = ("set", context.database, key, value_of(data, context.flags), expire, presence)
    if b"GET" in options:
        return (yield from _write_and_get_old_string(context, key, call))
    return OK if (yield call) else None


@command("getset", 3, "write", ONE_KEY)
def getset(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    return (yield from set_(context, [*arguments, b"GET"]))


@command("setnx", 3, "write", ONE_KEY)
def setnx(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    return int((yield from set_(context, [*arguments, b"NX"])) is OK)


def _set_with_expiry(name: str, unit: bytes, context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    key, time, data = arguments
    yield from ops.set(context.database, key, value_of(data, context.flags), expire_of(unit, time, name), "always")
    return OK


command("setex", 4, "write", ONE_KEY)(partial(_set_with_expiry, "setex", b"EX"))
command("psetex", 4, "write", ONE_KEY)(partial(_set_with_expiry, "psetex", b"PX"))


def _parse_pairs(context: Context, arguments: Sequence[bytes], name: str) -> tuple[tuple[bytes, Value], ...]:
    if len(arguments) % 2:
        raise arity_error(name)
    return tuple(
        (key, value_of(data, context.flags)) for key, data in zip(arguments[::2], arguments[1::2], strict=True)
    )


@command("mset", -3, "write", (1, -1, 2))
def mset(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    yield from ops.set_many(context.database, _parse_pairs(context, arguments, "mset"), None)
    return OK


@command("msetnx", -3, "write", (1, -1, 2))
def msetnx(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    """``MSETNX key value ...``: set all keys if none of them exists. Returns 1 if it did."""
    pairs = _parse_pairs(context, arguments, "msetnx")
    database = context.database
    conditions = tuple((database, ("absent", key)) for key, _ in pairs)
    were_all_absent, _ = yield from ops.atomic(conditions, (("set_many", database, pairs, None),))
    return int(were_all_absent)


@command("getdel", 2, "write", ONE_KEY)
def getdel(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    return (yield from _write_and_get_old_string(context, arguments[0], ("delete", context.database, arguments[0])))


@command("getex", -2, "change", ONE_KEY)
def getex(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    """``GETEX key [EX|PX|EXAT|PXAT time | PERSIST]``: return a string, and set or remove its expiry."""
    key, *words = arguments
    options, expiry = _parse_options(words, b"PERSIST")
    if not options:
        return (yield from get(context, arguments))
    try:
        expire = expire_of(*expiry, "getex") if expiry else None
    except ErrorReply:
        if (yield from ops.length(context.database, key)) is not None:  # Redis checks the key before the expiry
            raise
        return None
    return (yield from _write_and_get_old_string(context, key, ("touch", context.database, key, expire)))


# --- Commands that modify a value


def _with_inherited_flags(context: Context, record: bytes | None, value: Value) -> Value:
    """Return a modified value, which stays protected from eviction if the old one was."""
    value_type, _, payload = value
    if record is None:
        return value_type, context.flags, payload
    _, old_flags, *_ = unpack_header(record)
    if is_redis_key(record):
        return value_type, REDIS_KEY, payload
    return value_type, old_flags & (EVICTABLE | int(Flag.LEASE)), payload


def _modify(context: Context, key: bytes, default: bytes, change: Callable[[bytes], Value]) -> Steps[bytes]:
    """Replace a string, or ``default`` for a missing key, by ``change(string)``. Returns the new payload."""
    record = yield from context.read_for_update(key)
    old = context.data_of(record)
    value = _with_inherited_flags(context, record, change(default if old is None else old))
    yield from ops.set(context.database, key, value, KEEP, "always")
    return value[2]


def _increment(context: Context, key: bytes, delta: int) -> Steps[object]:
    """Add ``delta`` to the integer under a key, and return the sum. A missing key counts from 0."""

    def add(old: bytes) -> Value:
        number = integer_of(old) + delta
        if not INT64_MIN <= number <= INT64_MAX:
            raise ErrorReply(OVERFLOW)
        return value_of(b"%d" % number)

    try:
        return (yield from ops.incr(context.database, key, delta, 0, None, context.flags))
    except NotANumber:  # it may be an integer that is stored as text
        return int((yield from _modify(context, key, b"0", add)))


@command("incr", 2, "change", ONE_KEY)
def incr(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    return _increment(context, arguments[0], 1)


@command("decr", 2, "change", ONE_KEY)
def decr(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    return _increment(context, arguments[0], -1)


@command("incrby", 3, "change", ONE_KEY)
def incrby(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    return _increment(context, arguments[0], integer_of(arguments[1]))


@command("decrby", 3, "change", ONE_KEY)
def decrby(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    delta = -integer_of(arguments[1])
    if delta > INT64_MAX:
        raise ErrorReply("ERR decrement would overflow")
    return _increment(context, arguments[0], delta)


@command("incrbyfloat", 3, "multistep", ONE_KEY)
def incrbyfloat(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    """``INCRBYFLOAT key delta``: add to a number, and return the sum as text.

    The sum is computed here, with Redis' precision, and stored if no other client has changed the key meanwhile.
    """
    key, delta = arguments
    database = context.database
    record = yield from ops.get(database, key)
    old = context.data_of(record)
    total = add_floats(b"0" if old is None else old, delta)
    # The new value keeps the key's expiry, and its protection from eviction.
    write = ("set", database, key, _with_inherited_flags(context, record, float_value(total)), KEEP, "always")
    # The first item of the result says whether the record was unchanged, so that the write was applied.
    if (yield from ops.atomic(((database, unchanged(key, record)),), (write,)))[0]:
        return total
    try:
        # Another client has changed the key, and retries could fail forever on a busy counter. So let the store add,
        # starting from 0.0 for a missing key. That never conflicts, but has only double precision.
        return float_text(repr((yield from ops.incr_float(database, key, float(delta), 0.0, None, context.flags))))
    except VALUE_ERRORS:
        # The store cannot add to this value. In isolation, the conditional write above cannot conflict.
        raise NeedsIsolation from None


@command("append", 3, "change", ONE_KEY)
def append(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    key, suffix = arguments
    try:
        return (yield from ops.append(context.database, key, piece_of(suffix, context.flags), None))
    except WrongType:  # such as a number, which Redis treats as a string
        joined = yield from _modify(context, key, b"", lambda old: piece_of(old + suffix))
        return len(joined)


@command("setrange", 4, "change", ONE_KEY)
def setrange(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    """``SETRANGE key offset part``: overwrite a part of a string, and return its new length.

    A string that ends before ``offset`` is padded with zero bytes.
    """
    key = arguments[0]
    offset = integer_of(arguments[1])
    part = arguments[2]
    if offset < 0:
        raise ErrorReply("ERR offset is out of range")
    if not part:
        # Nothing is written, so a missing key is not created.
        return (yield from strlen(context, [key]))
    if offset + len(part) > context.limits.value_bytes_max:
        raise ErrorReply("ERR string exceeds maximum allowed size (proto-max-bulk-len)")

    def overwrite(old: bytes) -> Value:
        before = old[:offset].ljust(offset, b"\0")
        after = old[offset + len(part) :]
        return value_of(before + part + after)

    return len((yield from _modify(context, key, b"", overwrite)))
