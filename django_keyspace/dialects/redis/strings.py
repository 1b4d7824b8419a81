"""Redis' commands on strings and counters."""

from __future__ import annotations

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
from django_keyspace.store.records.record import COLLECTION_TYPES, TYPE_AT, Flag, unchanged, unpack_header

_EXPIRY_OPTIONS: Final = frozenset({b"EX", b"PX", b"EXAT", b"PXAT"})


@command("get", 2, "read", ONE_KEY)
def get(context: Context, arguments: Sequence[bytes]) -> Steps[bytes | None]:
    record = yield from ops.get(context.database, arguments[0])
    return context.data_of(record)


@command("mget", -2, "read", ALL_KEYS)
def mget(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    records = yield from ops.get_many(context.database, tuple(arguments))
    strings = (None if record and record[TYPE_AT] in COLLECTION_TYPES else record for record in records)
    return context.reply_budget().collect(map(context.data_of, strings))


@command("strlen", 2, "read", ONE_KEY)
def strlen(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    return len((yield from get(context, arguments)) or b"")


@command("getrange", 4, "read", ONE_KEY)
def getrange(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    begin, end = map(integer_of, arguments[1:])
    data = (yield from get(context, arguments)) or b""
    if end < begin < 0:
        return b""
    begin, end = (max(place + len(data), 0) if place < 0 else place for place in (begin, end))
    return data[begin : end + 1]


def expire_of(unit: bytes, text: bytes, name: str) -> Expire:
    """Parse an expiry option such as ``EX 10``. Raises :class:`ErrorReply`."""
    number = integer_of(text) * (1 if unit.startswith(b"P") else 1000)
    if not 0 < number <= DEADLINE_MS_MAX:
        raise ErrorReply(f"ERR invalid expire time in '{name}' command")
    return ("at", number) if unit.endswith(b"AT") else number


def _options(words: Sequence[bytes], *allowed: bytes) -> tuple[set[bytes], tuple[bytes, bytes] | None]:
    """Parse the options of ``SET`` or ``GETEX``. Returns their names, and the expiry option with its argument."""
    names: set[bytes] = set()
    expiry = None
    rest = iter(words)
    for name in map(bytes.upper, rest):
        names.add(name)
        if name in _EXPIRY_OPTIONS and (time := next(rest, None)) is not None:
            expiry = name, time
        elif name not in allowed:
            raise syntax_error()
    if len(names) > 1:
        expiry_names = names - {b"NX", b"XX", b"GET"}
        if names >= {b"NX", b"XX"} or len(expiry_names) > 1:  # options that contradict each other
            raise syntax_error()
    return names, expiry


def _swap_string(context: Context, key: bytes, write: Call) -> Steps[bytes | None]:
    """Apply a write, and return the string that the key had before. For a collection, ``length`` fails and undoes it."""
    _, results = yield from ops.atomic((), (("length", context.database, key), ("get", context.database, key), write))
    return context.data_of(results[1])


@command("set", -3, "write", ONE_KEY)
def set_(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    key, data, *words = arguments
    options, expiry = _options(words, b"NX", b"XX", b"GET", b"KEEPTTL")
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
        return (yield from _swap_string(context, key, call))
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


def _pairs(context: Context, arguments: Sequence[bytes], name: str) -> tuple[tuple[bytes, Value], ...]:
    if len(arguments) % 2:
        raise arity_error(name)
    return tuple(
        (key, value_of(data, context.flags)) for key, data in zip(arguments[::2], arguments[1::2], strict=True)
    )


@command("mset", -3, "write", (1, -1, 2))
def mset(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    yield from ops.set_many(context.database, _pairs(context, arguments, "mset"), None)
    return OK


@command("msetnx", -3, "write", (1, -1, 2))
def msetnx(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    pairs = _pairs(context, arguments, "msetnx")
    database = context.database
    conditions = tuple((database, ("absent", key)) for key, _ in pairs)
    is_done, _ = yield from ops.atomic(conditions, (("set_many", database, pairs, None),))
    return int(is_done)


@command("getdel", 2, "write", ONE_KEY)
def getdel(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    return (yield from _swap_string(context, arguments[0], ("delete", context.database, arguments[0])))


@command("getex", -2, "change", ONE_KEY)
def getex(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    key, *words = arguments
    options, expiry = _options(words, b"PERSIST")
    if not options:
        return (yield from get(context, arguments))
    try:
        expire = expire_of(*expiry, "getex") if expiry else None
    except ErrorReply:
        if (yield from ops.length(context.database, key)) is not None:  # Redis checks the key before the expiry
            raise
        return None
    return (yield from _swap_string(context, key, ("touch", context.database, key, expire)))


# --- Commands that modify a value


def _replacing(context: Context, record: bytes | None, value: Value) -> Value:
    """Return a modified value, which stays protected from eviction if the old one was."""
    value_type, _, payload = value
    if record is None:
        return value_type, context.flags, payload
    _, old_flags, *_ = unpack_header(record)
    return value_type, old_flags & (EVICTABLE | int(Flag.LEASE)), payload


def _modify(context: Context, key: bytes, default: bytes, change: Callable[[bytes], Value]) -> Steps[bytes]:
    """Replace a string, or ``default`` for a missing key, by ``change(string)``. Returns the new payload."""
    record = yield from context.read_for_update(key)
    old = context.data_of(record)
    value = _replacing(context, record, change(default if old is None else old))
    yield from ops.set(context.database, key, value, KEEP, "always")
    return value[2]


def _add(context: Context, key: bytes, delta: int) -> Steps[object]:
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
    return _add(context, arguments[0], 1)


@command("decr", 2, "change", ONE_KEY)
def decr(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    return _add(context, arguments[0], -1)


@command("incrby", 3, "change", ONE_KEY)
def incrby(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    return _add(context, arguments[0], integer_of(arguments[1]))


@command("decrby", 3, "change", ONE_KEY)
def decrby(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    delta = -integer_of(arguments[1])
    if delta > INT64_MAX:
        raise ErrorReply("ERR decrement would overflow")
    return _add(context, arguments[0], delta)


@command("incrbyfloat", 3, "multistep", ONE_KEY)
def incrbyfloat(context: Context, arguments: Sequence[bytes]) -> Steps[object]:
    key, delta = arguments
    database = context.database
    record = yield from ops.get(database, key)
    old = context.data_of(record)
    total = add_floats(b"0" if old is None else old, delta)
    write = ("set", database, key, _replacing(context, record, float_value(total)), KEEP, "always")
    if (yield from ops.atomic(((database, unchanged(key, record)),), (write,)))[0]:
        return total
    try:
        # Retries would starve on a busy counter. The store's own addition never conflicts, but has only double precision.
        return float_text(repr((yield from ops.incr_float(database, key, float(delta), 0.0, None, context.flags))))
    except VALUE_ERRORS:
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
    key = arguments[0]
    offset = integer_of(arguments[1])
    part = arguments[2]
    if offset < 0:
        raise ErrorReply("ERR offset is out of range")
    if not part:
        return (yield from strlen(context, [key]))
    if offset + len(part) > context.limits.value_bytes_max:
        raise ErrorReply("ERR string exceeds maximum allowed size (proto-max-bulk-len)")

    def overwrite(old: bytes) -> Value:
        before = old[:offset].ljust(offset, b"\0")
        after = old[offset + len(part) :]
        return value_of(before + part + after)

    return len((yield from _modify(context, key, b"", overwrite)))
