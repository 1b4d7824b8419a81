"""Tokyo Tyrant's ``misc`` commands, which take and return lists of bytes."""

from collections.abc import Callable
from functools import partial
from typing import Final

from django_keyspace.dialects.kyoto import records
from django_keyspace.dialects.kyoto.records import Encoding, Refused, Row
from django_keyspace.exceptions import InvalidArgument, KeyspaceError
from django_keyspace.operations import AFTER, Limits, check_key, ops
from django_keyspace.operations.durability import SYNCHRONIZE
from django_keyspace.operations.range_scans import RangeScan
from django_keyspace.operations.searches import match_regex
from django_keyspace.operations.steps import Steps

type Words = list[bytes]
_LIMITS: Final = Limits()
# Clients split the result of the command "error" into Tokyo Cabinet's error code and a message.
_SUCCESS: Final = "0: success"
_INVALID: Final = "2: invalid operation"
_EXISTS: Final = "21: existing record"
_NO_RECORD: Final = "22: no record found"


class MiscCommands:
    """Runs the commands of one client, and keeps its iterator and its last error.

    Each command is a method, named as in Tokyo Tyrant. Most are generators that yield operations for the store.
    """

    def __init__(self, database: int, encoding: Encoding) -> None:
        self._database = database
        self._encoding = encoding
        self._last_error = _SUCCESS
        self._iterator: tuple[bytes, bool | str] | None = None

    def run(self, name: str, arguments: Words) -> Steps[Words]:
        """Run a command, and return its list of results. A failure is also remembered for the command ``error``.

        Raises:
            Refused: the command failed, or is unknown.
            InvalidArgument: an argument is missing or malformed.
        """
        try:
            if name not in COMMANDS:
                raise Refused(_INVALID)
            function, required_count = COMMANDS[name]
            if len(arguments) < required_count:
                raise InvalidArgument(f"misc({name!r}) needs {required_count} arguments, and got {len(arguments)}.")
            result = function(self, arguments)
            # Commands that need the store return a generator, whose result is None if they have nothing to report.
            return result if isinstance(result, list) else (yield from result) or []
        except Refused as error:
            self._last_error = str(error)
            raise
        except KeyspaceError as error:
            # 9999 is Tokyo Cabinet's code for a miscellaneous error.
            self._last_error = _INVALID if type(error) is InvalidArgument else f"9999: {error}"
            raise

    def _flatten(self, rows: list[Row]) -> Words:
        """Return the keys and values of records in turn: ``[key, value, key, value, ...]``."""
        parts = (part for key, record in rows for part in (key, self._encoding.decode(record)))
        return self._encoding.reply_budget().collect(parts)

    def _put(self, arguments: Words, presence: ops.Presence = "always") -> Steps[None]:
        key = _validate_key(arguments[0])
        value = self._encoding.encode(arguments[1])
        if not (yield from ops.set(self._database, key, value, None, presence)):
            raise Refused(_EXISTS)

    def _putcat(self, arguments: Words) -> Steps[None]:
        return self._encoding.append(self._database, _validate_key(arguments[0]), arguments[1])

    def _putlist(self, arguments: Words) -> Steps[None]:
        encode = self._encoding.encode
        yield from records.set_many(
            (self._database, _validate_key(key), encode(data), None) for key, data in pairs_of(arguments)
        )

    def _out(self, arguments: Words) -> Steps[None]:
        key = arguments[0]
        if not key:  # an empty key names no record
            raise Refused(_NO_RECORD)
        was_deleted = yield from ops.delete(self._database, _validate_key(key))
        if not was_deleted:
            raise Refused(_NO_RECORD)

    def _outlist(self, arguments: Words) -> Steps[None]:
        yield from records.delete_many((self._database, key) for key in _validate_keys(arguments))

    def _get(self, arguments: Words) -> Steps[Words]:
        key = arguments[0]
        if not key:
            raise Refused(_NO_RECORD)
        record = yield from ops.get(self._database, _validate_key(key))
        if not record:
            raise Refused(_NO_RECORD)
        return [self._encoding.decode(record)]

    def _getlist(self, arguments: Words) -> Steps[Words]:
        steps = records.get_many(self._database, _validate_keys(arguments))
        return self._flatten((yield from self._encoding.reply_budget().run(steps)))

    def _getpart(self, arguments: Words) -> Steps[Words]:
        """``getpart key [start [length]]``: return a part of a value."""
        start = max(_integer_argument(arguments, 1), 0)
        length = _integer_argument(arguments, 2)
        (data,) = yield from self._get(arguments)
        if start >= len(data):
            raise Refused(_INVALID)
        return [data[start:] if length < 0 else data[start : start + length]]

    def _range(self, arguments: Words) -> Steps[Words]:
        """``range [start [limit [stop]]]``: return the keys and values from ``start`` up to but excluding ``stop``."""
        start = _start_key(arguments)
        stop = arguments[2] if len(arguments) > 2 else None
        scan = RangeScan(
            self._database, start=start, limit=max(_integer_argument(arguments, 1), 0) or None, with_values=True
        )
        return self._flatten((yield from self._encoding.reply_budget().run(records.collect(scan, stop))))

    def _regex(self, arguments: Words) -> Steps[Words]:
        """``regex pattern [limit]``: return the matching keys and their values."""
        steps = match_regex(self._database, b"", arguments[0], _integer_argument(arguments, 1))
        keys = yield from self._encoding.reply_budget().run(steps)
        return (yield from self._getlist(keys))

    def _iterinit(self, arguments: Words) -> Words:
        self._iterator = _start_key(arguments), False
        return []

    def _iternext(self, arguments: Words) -> Steps[Words]:
        """Return the iterator's next key and value.

        The iterator holds the ``start_key`` and ``skip`` of the next listing.
        """
        rows: list[Row] = []
        if self._iterator is not None:
            rows, _ = yield from ops.list_page(self._database, b"", *self._iterator, True, 1, True)
        if not rows:
            self._iterator = None
            raise Refused(_NO_RECORD)
        key, _ = rows[0]
        self._iterator = key, AFTER
        return self._flatten(rows)

    def _vanish(self, arguments: Words) -> Steps[None]:
        yield from ops.clear(self._database, True)

    def _sync(self, arguments: Words) -> Steps[None]:
        yield SYNCHRONIZE

    def _error(self, arguments: Words) -> Words:
        return [self._last_error.encode()]

    def _no_op(self, arguments: Words) -> Words:
        return []


def pairs_of(arguments: Words) -> list[Row]:
    """Return alternating keys and values as pairs. Raises :class:`InvalidArgument` for an odd number."""
    if len(arguments) % 2:
        raise InvalidArgument("The last key has no value. Nothing was changed.")
    return list(zip(arguments[::2], arguments[1::2], strict=True))


def _validate_key(key: bytes) -> bytes:
    """Validate a key: an embedded store leaves that to its callers."""
    check_key("key", key, _LIMITS)
    return key


def _validate_keys(arguments: Words) -> Words:
    """Validate keys, and leave out empty ones, which name no record."""
    return [_validate_key(key) for key in arguments if key]


def _start_key(arguments: Words) -> bytes:
    return _validate_key(arguments[0]) if arguments and arguments[0] else b""


def _integer_argument(arguments: Words, index: int) -> int:
    """Return an integer argument, or -1 if it is missing or empty."""
    if index >= len(arguments) or not arguments[index]:
        return -1
    try:
        return int(arguments[index])
    except ValueError:
        raise InvalidArgument(f"{arguments[index]!r:.40} is not an integer.") from None


COMMANDS: Final[dict[str, tuple[Callable[[MiscCommands, Words], Words | Steps[Words | None]], int]]] = {
    "put": (MiscCommands._put, 2),
    "putkeep": (partial(MiscCommands._put, presence="absent"), 2),
    "putcat": (MiscCommands._putcat, 2),
    "putlist": (MiscCommands._putlist, 0),
    "out": (MiscCommands._out, 1),
    "outlist": (MiscCommands._outlist, 0),
    "get": (MiscCommands._get, 1),
    "getlist": (MiscCommands._getlist, 0),
    "getpart": (MiscCommands._getpart, 1),
    "range": (MiscCommands._range, 0),
    "regex": (MiscCommands._regex, 1),
    "iterinit": (MiscCommands._iterinit, 0),
    "iternext": (MiscCommands._iternext, 0),
    "vanish": (MiscCommands._vanish, 0),
    "error": (MiscCommands._error, 0),
    "sync": (MiscCommands._sync, 0),
    **dict.fromkeys(("optimize", "cacheclear", "defrag"), (MiscCommands._no_op, 0)),
}
"""The function of each command, and the number of arguments that it requires."""
