"""Kyoto Tycoon's calls under ``/rpc/``. Their arguments and results are pairs of names and values.

Keys of records and of a script's arguments begin with an underscore, so that they are never taken for options.
"""

from collections.abc import Callable, Sequence
from math import isfinite
from typing import Final

from django_keyspace.dialects.kyoto import records
from django_keyspace.dialects.kyoto.cursor import CursorState
from django_keyspace.dialects.kyoto.expiry import expire_of, expires_s
from django_keyspace.dialects.kyoto.records import Encoding, Refused
from django_keyspace.exceptions import InvalidArgument, Overloaded
from django_keyspace.node.kyoto.binary import run_script
from django_keyspace.node.kyoto.http import Pairs
from django_keyspace.operations import INT64_MAX, INT64_MIN, Expire, Limits, Value, ops
from django_keyspace.operations.durability import SYNCHRONIZE
from django_keyspace.operations.range_scans import RangeScan
from django_keyspace.operations.searches import count_keys, match_regex, match_similar
from django_keyspace.operations.steps import Steps
from django_keyspace.protocol import kyoto_report
from django_keyspace.protocol.kyoto_report import NEVER_S

type Cursors = dict[bytes, CursorState]
"""The cursors of a connection, by the ids that the client chose."""
CURSORS_MAX: Final = 1_000
type Function = Callable[["RpcCall"], Steps[Pairs]]
_KEY_PREFIX: Final = b"_"
_NO_RECORD: Final = "There is no record under this key."


class RpcCall:
    """Parses the arguments of one call on demand.

    Arguments:
        arguments: the raw arguments.
        limits: sizes, and the number of databases.
        cursors: the connection's cursors.
    """

    def __init__(self, arguments: Pairs, limits: Limits, cursors: Cursors) -> None:
        self.arguments = arguments
        self.limits = limits
        self.cursors = cursors
        self.encoding = Encoding(limits.value_bytes_max)

    def get(self, name: bytes) -> bytes:
        """Return a required argument. Raises :class:`InvalidArgument`."""
        if name not in self.arguments:
            raise InvalidArgument(f"The argument {name.decode()} is missing. Nothing was changed.")
        return self.arguments[name]

    @property
    def existing_key(self) -> bytes:
        """The key to look up. Raises :class:`Refused` for the empty key, which never exists."""
        return _require_record(self.get(b"key") or None)

    def number(self, name: bytes, default: int | None = None) -> int | None:
        """Return a 64-bit integer argument, or ``default`` if it is missing. Raises :class:`InvalidArgument`."""
        text = self.arguments.get(name)
        if text is None:
            return default
        try:
            # int() would accept underscores between digits.
            value = int(text) if len(text) <= 20 and b"_" not in text else None
        except ValueError:
            value = None
        if value is None or not INT64_MIN <= value <= INT64_MAX:
            raise InvalidArgument(f"{name.decode()} must be a whole number, not {text!r:.40}. Nothing was changed.")
        return value

    def real(self, text: bytes) -> float:
        """Parse a finite float. Raises :class:`InvalidArgument`."""
        try:
            if isfinite(number := float(text)):
                return number
        except ValueError:
            pass
        raise InvalidArgument(f"{text!r:.40} is not a finite number. Nothing was changed.")

    @property
    def database(self) -> int:
        """The number of the database; 0 if none is given."""
        number = self.number(b"DB", 0) or 0
        if not 0 <= number < self.limits.databases:
            last = self.limits.databases - 1
            raise InvalidArgument(f"There is no database {number}: they are numbered from 0 to {last}.")
        return number

    @property
    def expire(self) -> Expire:
        """The expiration time ``xt``."""
        seconds = self.number(b"xt")
        return None if seconds is None else expire_of(seconds)

    @property
    def limit(self) -> int | None:
        """The maximum number of keys, or None for all."""
        number = self.number(b"max")
        return None if number is None or number < 0 else number

    @property
    def pairs(self) -> list[tuple[bytes, bytes]]:
        """The arguments that begin with an underscore, without it."""
        return [(name[1:], value) for name, value in self.arguments.items() if name.startswith(_KEY_PREFIX)]

    def bounded[T](self, steps: Steps[T]) -> Steps[T]:
        """Run steps that gather keys or records, up to the reply limit."""
        return self.encoding.reply_budget().run(steps)

    def row(self, record: bytes) -> Pairs:
        """Return a record's value and expiration time."""
        return {b"value": self.encoding.decode(record), **_expiry(record)}


def _expiry(record: bytes) -> Pairs:
    seconds = expires_s(record)
    return {} if seconds == NEVER_S else {b"xt": b"%d" % seconds}


def _require_record[T](result: T | None) -> T:
    """Return an operation's result. Raises :class:`Refused` for None or False, which mean that there is no record."""
    if result is None or result is False:
        raise Refused(_NO_RECORD)
    return result


# --- The server


def _echo(call: RpcCall) -> Steps[Pairs]:
    return call.arguments
    yield  # never reached: makes this a generator, as its caller expects


def _no_op(call: RpcCall) -> Steps[Pairs]:
    """No-op: only checks that the database exists."""
    call.database  # noqa: B018 - raises if there is none
    return {}
    yield  # never reached: makes this a generator, as its caller expects


def _synchronize(call: RpcCall) -> Steps[Pairs]:
    call.database  # noqa: B018 - raises if there is none
    yield SYNCHRONIZE
    return {}


def _report(call: RpcCall) -> Steps[Pairs]:
    return _encode_names(kyoto_report.report((yield from ops.status())))


def _status(call: RpcCall) -> Steps[Pairs]:
    database = call.database
    key_count = yield from count_keys(database)
    return _encode_names(kyoto_report.status((yield from ops.status()), database, key_count))


def _encode_names(fields: dict[str, bytes]) -> Pairs:
    return {name.encode(): value for name, value in fields.items()}


def _clear(call: RpcCall) -> Steps[Pairs]:
    yield from ops.clear(call.database, True)
    return {}


def _play_script(call: RpcCall) -> Steps[Pairs]:
    results = yield from run_script(call.get(b"name"), dict(call.pairs))
    return {_KEY_PREFIX + key: value for key, value in results.items()}


# --- One record


def _store(presence: ops.Presence, refusal: str) -> Function:
    """Return the call that stores a value always, or only if the key is absent or present. Otherwise it is refused."""

    def store(call: RpcCall) -> Steps[Pairs]:
        value = call.encoding.encode(call.get(b"value"))
        if not (yield from ops.set(call.database, call.get(b"key"), value, call.expire, presence)):
            raise Refused(refusal)
        return {}

    return store


def _append(call: RpcCall) -> Steps[Pairs]:
    yield from call.encoding.append(call.database, call.get(b"key"), call.get(b"value"), call.expire)
    return {}


def _increment(call: RpcCall) -> Steps[Pairs]:
    """Add ``num`` to an integer.

    ``orig`` is the number that a missing key counts from, ``try`` to require the key, or ``set`` to store ``num``.
    """
    orig = call.arguments.get(b"orig", b"0")
    key = call.get(b"key")
    delta = call.number(b"num")
    if delta is None:
        raise InvalidArgument("The argument num is missing. Nothing was changed.")
    origin = orig.decode() if orig in (b"set", b"try") else call.number(b"orig") or 0
    total = yield from records.increment(call.database, key, delta, origin, call.expire)
    return {b"num": b"%d" % total}


def _increment_double(call: RpcCall) -> Steps[Pairs]:
    """Like :func:`_increment`, for a float."""
    orig = call.arguments.get(b"orig", b"0")
    key = call.get(b"key")
    delta = call.real(call.get(b"num"))
    origin = orig.decode() if orig in (b"set", b"try") else call.real(orig)
    total = yield from records.increment(call.database, key, delta, origin, call.expire)
    return {b"num": repr(total).encode()}


def _cas(call: RpcCall) -> Steps[Pairs]:
    """Replace the value with ``nval`` if it equals ``oval``. A missing argument stands for a missing record."""
    old = call.arguments.get(b"oval")
    new = call.arguments.get(b"nval")

    def change(record: bytes | None) -> Value | None:
        if (record and call.encoding.decode(record)) != old:
            raise Refused("The value does not match oval. Nothing was changed.")
        return None if new is None else call.encoding.encode(new)

    yield from records.modify(call.database, call.get(b"key"), change, call.expire)
    return {}


def _remove(call: RpcCall) -> Steps[Pairs]:
    _require_record((yield from ops.delete(call.database, call.existing_key)))
    return {}


def _get(call: RpcCall) -> Steps[Pairs]:
    return call.row(_require_record((yield from ops.get(call.database, call.existing_key))))


def _check(call: RpcCall) -> Steps[Pairs]:
    record = _require_record((yield from ops.get(call.database, call.existing_key)))
    return {b"vsiz": b"%d" % len(call.encoding.decode(record)), **_expiry(record)}


def _seize(call: RpcCall) -> Steps[Pairs]:
    return call.row(_require_record((yield from ops.remove(call.database, call.existing_key))))


# --- Many records


def _set_bulk(call: RpcCall) -> Steps[Pairs]:
    database = call.database
    expire = call.expire
    pairs = call.pairs
    yield from records.set_many((database, key, call.encoding.encode(value), expire) for key, value in pairs)
    return {b"num": b"%d" % len(pairs)}


def _remove_bulk(call: RpcCall) -> Steps[Pairs]:
    database = call.database
    return {b"num": b"%d" % (yield from records.delete_many([(database, key) for key, _ in call.pairs]))}


def _get_bulk(call: RpcCall) -> Steps[Pairs]:
    rows = yield from call.bounded(records.get_many(call.database, [key for key, _ in call.pairs]))
    values = call.encoding.reply_budget().collect(
        (_KEY_PREFIX + key, call.encoding.decode(record)) for key, record in rows
    )
    return {b"num": b"%d" % len(rows), **dict(values)}


def _numbered_keys(keys: Sequence[bytes]) -> Pairs:
    return {b"num": b"%d" % len(keys), **{_KEY_PREFIX + key: b"%d" % position for position, key in enumerate(keys)}}


def _match_prefix(call: RpcCall) -> Steps[Pairs]:
    scan = RangeScan(call.database, call.get(b"prefix"), limit=call.limit)
    return _numbered_keys((yield from call.bounded(records.collect(scan))))


def _match_regex(call: RpcCall) -> Steps[Pairs]:
    return _numbered_keys((yield from call.bounded(match_regex(call.database, b"", call.get(b"regex"), call.limit))))


def _match_similar(call: RpcCall) -> Steps[Pairs]:
    distance = call.number(b"range", 1)
    rows = yield from call.bounded(match_similar(call.database, b"", call.get(b"origin"), distance or 0, call.limit))
    return {b"num": b"%d" % len(rows), **{_KEY_PREFIX + key: b"%d" % edits for edits, key in rows}}


# --- Cursors


def _jump(forward: bool) -> Function:
    def jump(call: RpcCall) -> Steps[Pairs]:
        name = call.get(b"CUR")
        if name not in call.cursors and len(call.cursors) >= CURSORS_MAX:
            raise Overloaded(f"A connection can have at most {CURSORS_MAX:,} cursors. Delete some with cur_delete.")
        cursor = call.cursors[name] = CursorState(call.database)
        _require_record((yield from cursor.jump(call.arguments.get(b"key", b""), forward)))
        return {}

    return jump


def _cursor(call: RpcCall) -> CursorState:
    cursor = call.cursors.get(call.get(b"CUR"))
    if cursor is None:
        raise Refused("There is no such cursor on this connection. Create it with cur_jump.")
    return cursor


def _step(forward: bool) -> Function:
    def step(call: RpcCall) -> Steps[Pairs]:
        _require_record((yield from _cursor(call).step(forward)))
        return {}

    return step


def _cur_get(*names: bytes) -> Function:
    """Return a call that reads these fields of the record at a cursor. With ``step``, the cursor then moves on."""

    def get(call: RpcCall) -> Steps[Pairs]:
        cursor = _cursor(call)
        key, record = _require_record((yield from cursor.row()))
        if b"step" in call.arguments:
            yield from cursor.step(forward=True)
        row = {b"key": key, **call.row(record)}
        return {name: row[name] for name in names if name in row}

    return get


def _cur_set_value(call: RpcCall) -> Steps[Pairs]:
    cursor = _cursor(call)
    value = call.encoding.encode(call.get(b"value"))
    _require_record((yield from cursor.set_value(value, call.expire)))
    if b"step" in call.arguments:
        yield from cursor.step(forward=True)
    return {}


def _cur_remove(call: RpcCall) -> Steps[Pairs]:
    _require_record((yield from _cursor(call).remove()))
    return {}


def _cur_seize(call: RpcCall) -> Steps[Pairs]:
    def reply(key: bytes, record: bytes) -> Pairs:
        return {b"key": key, **call.row(record)}

    seized = yield from _cursor(call).seize(reply)
    return _require_record(seized)


def _cur_delete(call: RpcCall) -> Steps[Pairs]:
    _cursor(call)
    del call.cursors[call.get(b"CUR")]
    return {}
    yield  # never reached: makes this a generator, as its caller expects


CALLS: Final[dict[str, Function]] = {
    "void": _no_op,
    "echo": _echo,
    "report": _report,
    "status": _status,
    "clear": _clear,
    "synchronize": _synchronize,
    "vacuum": _no_op,
    "play_script": _play_script,
    "set": _store("always", ""),
    "add": _store("absent", "There is a record under this key already. Nothing was changed."),
    "replace": _store("present", f"{_NO_RECORD} Nothing was changed."),
    "append": _append,
    "increment": _increment,
    "increment_double": _increment_double,
    "cas": _cas,
    "remove": _remove,
    "get": _get,
    "check": _check,
    "seize": _seize,
    "set_bulk": _set_bulk,
    "remove_bulk": _remove_bulk,
    "get_bulk": _get_bulk,
    "match_prefix": _match_prefix,
    "match_regex": _match_regex,
    "match_similar": _match_similar,
    "cur_jump": _jump(forward=True),
    "cur_jump_back": _jump(forward=False),
    "cur_step": _step(forward=True),
    "cur_step_back": _step(forward=False),
    "cur_set_value": _cur_set_value,
    "cur_remove": _cur_remove,
    "cur_get_key": _cur_get(b"key"),
    "cur_get_value": _cur_get(b"value"),
    "cur_get": _cur_get(b"key", b"value", b"xt"),
    "cur_seize": _cur_seize,
    "cur_delete": _cur_delete,
}
"""Each call by its name."""
UNSUPPORTED: Final = frozenset({"tune_replication", "ulog_list", "ulog_remove"})
"""Calls about Kyoto Tycoon's update logs and replication."""
SIGNALS: Final = frozenset({b"WAIT", b"WAITTIME", b"SIGNAL", b"SIGNALBROAD"})
"""Arguments for signals between clients, which are not supported."""
