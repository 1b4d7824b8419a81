"""Tokyo Tyrant's binary protocol. All numbers are big-endian, and each reply begins with a code: 0 for success.

A request is a magic byte, the command's number, and its arguments: first *numbers*, and then strings of bytes, called
*parts*. A command's function gets both. It yields operations, and returns its reply without the code.
"""

from collections.abc import Callable
from math import modf
from struct import calcsize, pack, unpack
from typing import Final

from django_keyspace.dialects.kyoto import records
from django_keyspace.dialects.kyoto.misc import MiscCommands
from django_keyspace.dialects.kyoto.records import Encoding, Refused
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node.kyoto.feeding import Budget, Feeder, Reading, Request
from django_keyspace.node.server.interfaces import Service
from django_keyspace.operations import Limits, Value, ops
from django_keyspace.operations.range_scans import RangeScan
from django_keyspace.operations.searches import count_keys
from django_keyspace.operations.steps import Steps
from django_keyspace.protocol import kyoto_report
from django_keyspace.scripting import script_call, script_result

MAGIC: Final = 0xC8
OK = b"\0"
FAILED = b"\1"
DATABASE: Final = 0
"""Tokyo Tyrant has one database."""
_FRACTIONS: Final = 10**12
"""A float is sent as two integers: its whole part, and its fraction times this number."""

type Function = Callable[["TyrantDialect", tuple[int, ...], list[bytes]], Steps[bytes]]


class TyrantDialect:
    """One connection's side of the protocol.

    Arguments:
        limits: sizes of keys and values.
        request_bytes_max: the largest request.
    """

    name = "Tokyo Tyrant"

    def __init__(self, limits: Limits, request_bytes_max: int) -> None:
        self.encoding = Encoding(limits.value_bytes_max)
        self.misc = MiscCommands(DATABASE, self.encoding)
        self._request_bytes_max = request_bytes_max
        self._feeder = Feeder(self._parse_requests(), self.refusal)
        self.is_over = False

    def feed(self, data: bytes) -> list[Request]:
        """Parse received bytes, and return the complete requests."""
        requests = self._feeder.feed(data)
        self.is_over = self._feeder.is_over
        return requests

    def refusal(self, error: KeyspaceError) -> bytes:
        """Encode an error reply."""
        return FAILED

    def _parse_requests(self) -> Reading:
        """Parse requests until an unknown one arrives. Yields a number to receive that many bytes, and each request."""
        while True:
            magic, command_number = yield 2
            command = _COMMANDS.get(command_number)
            if magic != MAGIC or command is None:
                # An unknown request has an unknown length, so the rest of the stream cannot be parsed.
                yield Request(self._run_and_encode(_refuse_unknown()))
                return
            budget = Budget(self._request_bytes_max)
            numbers, parts = yield from command.read(budget)
            steps = self._run_and_encode(command.function(self, numbers, parts), _FAILURES.get(command_number, FAILED))
            yield Request(steps, budget.used, is_silent=command_number == _PUT_SILENTLY)

    def _run_and_encode(self, steps: Steps[bytes], failure_reply: bytes = FAILED) -> Steps[bytes]:
        """Run a command, and return its reply with the code, or ``failure_reply`` if it fails.

        An empty ``failure_reply`` marks a command that has no reply at all.
        """
        try:
            reply = OK + (yield from steps)
        except Refused, KeyspaceError:
            return failure_reply
        return reply if failure_reply else b""


class _Command:
    """One row of the table of commands.

    Arguments:
        function: runs the command; its steps return the part of the reply after the code.
        layout: the ``struct`` format of the leading numbers: ``I`` is the size of a part, ``i`` and ``q`` are
            arguments.
        has_list: whether the last size is a count of parts, each prefixed with its own size.
    """

    def __init__(self, function: Function, layout: str = "", *, has_list: bool = False) -> None:
        self.function = function
        self._layout = layout
        self._has_list = has_list

    def read(self, budget: Budget) -> Reading:
        """Read what follows the command's number. Returns its numbers and its parts.

        With the layout ``"IIi"``, the request begins with two sizes and a number, and two parts of those sizes follow.
        """
        fields = unpack(f"!{self._layout}", (yield from budget.read(calcsize(f"!{self._layout}"))))
        sizes = [number for kind, number in zip(self._layout, fields, strict=True) if kind == "I"]
        numbers = tuple(number for kind, number in zip(self._layout, fields, strict=True) if kind != "I")
        parts = []
        for size in sizes[:-1] if self._has_list else sizes:
            parts.append((yield from budget.read(size)))
        for _ in range(budget.check_count(sizes[-1]) if self._has_list else 0):
            (size,) = unpack("!I", (yield from budget.read(4)))
            parts.append((yield from budget.read(size)))
        return numbers, parts


def _refuse_unknown() -> Steps[bytes]:
    raise Refused("There is no such command.")
    yield  # never reached: makes this a generator, as its caller expects


def _pack_with_size(data: bytes) -> bytes:
    return pack("!I", len(data)) + data


def _pack_list(parts: list[bytes]) -> bytes:
    return b"".join([pack("!I", len(parts)), *map(_pack_with_size, parts)])


def _as_misc(name: str, reply: Callable[[bytes], bytes] | None = None) -> Function:
    """Return a command that runs a ``misc`` command. ``reply`` encodes its first result."""

    def run(dialect: TyrantDialect, numbers: tuple[int, ...], parts: list[bytes]) -> Steps[bytes]:
        results = yield from dialect.misc.run(name, parts)
        return b"" if reply is None else reply(results[0])

    return run


def _put_shifted(dialect: TyrantDialect, numbers: tuple[int, ...], parts: list[bytes]) -> Steps[bytes]:
    """Append, and keep only the last ``width`` bytes."""
    (width,) = numbers
    key, data = parts
    if width < 0:
        raise Refused("The width is negative.")

    def change(old_record: bytes | None) -> Value:
        combined = dialect.encoding.decode(old_record) + data if old_record else data
        return dialect.encoding.encode(combined[max(len(combined) - width, 0) :])

    yield from records.modify(DATABASE, key, change, "keep")
    return b""


def _get_many(dialect: TyrantDialect, numbers: tuple[int, ...], parts: list[bytes]) -> Steps[bytes]:
    """Return the number of records that exist, followed by each one's sizes, key and value."""
    rows = []
    reply_budget = dialect.encoding.reply_budget()
    for key, record in (yield from dialect.encoding.reply_budget().run(records.get_many(DATABASE, parts))):
        value = reply_budget.spend(dialect.encoding.decode(record))
        rows.append(pack("!II", len(key), len(value)) + key + value)
    return b"".join([pack("!I", len(rows)), *rows])


def _keys_with_prefix(dialect: TyrantDialect, numbers: tuple[int, ...], parts: list[bytes]) -> Steps[bytes]:
    (limit,) = numbers
    scan = RangeScan(DATABASE, parts[0], limit=None if limit < 0 else limit)
    return _pack_list((yield from dialect.encoding.reply_budget().run(records.collect(scan))))


def _add_integer(dialect: TyrantDialect, numbers: tuple[int, ...], parts: list[bytes]) -> Steps[bytes]:
    total = yield from ops.incr(DATABASE, parts[0], numbers[0], 0, None, 0)
    return pack("!I", total & 0xFFFFFFFF)  # like Tokyo Tyrant, whose integers have 32 bits


def _add_float(dialect: TyrantDialect, numbers: tuple[int, ...], parts: list[bytes]) -> Steps[bytes]:
    whole, fraction = numbers
    total = yield from ops.incr_float(DATABASE, parts[0], whole + fraction / _FRACTIONS, 0.0, None, 0)
    if abs(total) >= 2**63:
        raise Refused("The sum exceeds 64 bits.")
    fraction_part, whole_part = modf(total)
    return pack("!qq", int(whole_part), round(fraction_part * _FRACTIONS))


def _run_script(dialect: TyrantDialect, numbers: tuple[int, ...], parts: list[bytes]) -> Steps[bytes]:
    name, key, value = parts
    call = script_call(DATABASE, name.decode(errors="replace"), [key, value], library="tokyo")
    result = script_result((yield call), text=False)
    if result is None:
        raise Refused("The function returned nothing.")
    return _pack_with_size(records.lua_text(result))


def _unsupported(dialect: TyrantDialect, numbers: tuple[int, ...], parts: list[bytes]) -> Steps[bytes]:
    """Refuse ``copy``, ``restore`` and ``setmst``."""
    return _refuse_unknown()


def _count(dialect: TyrantDialect, numbers: tuple[int, ...], parts: list[bytes]) -> Steps[bytes]:
    return pack("!q", (yield from count_keys(DATABASE)))


def _bytes_used(dialect: TyrantDialect, numbers: tuple[int, ...], parts: list[bytes]) -> Steps[bytes]:
    return pack("!q", (yield from ops.status())["used_bytes"])


def _status(dialect: TyrantDialect, numbers: tuple[int, ...], parts: list[bytes]) -> Steps[bytes]:
    key_count = yield from count_keys(DATABASE)
    fields = kyoto_report.tyrant_status((yield from ops.status()), DATABASE, key_count)
    return _pack_with_size("".join(f"{name}\t{value}\n" for name, value in fields.items()).encode())


def _misc(dialect: TyrantDialect, numbers: tuple[int, ...], parts: list[bytes]) -> Steps[bytes]:
    name, *arguments = parts
    return _pack_list((yield from dialect.misc.run(name.decode("latin-1"), arguments)))


_PUT_SILENTLY = 0x18
_MISC = 0x90
_FAILURES: Final = {_PUT_SILENTLY: b"", _MISC: FAILED + bytes(4)}
"""The failure replies that differ from :data:`FAILED`. For example, ``misc`` also sends an empty list."""
_COMMANDS: Final[dict[int, _Command]] = {
    0x10: _Command(_as_misc("put"), "II"),
    0x11: _Command(_as_misc("putkeep"), "II"),
    0x12: _Command(_as_misc("putcat"), "II"),
    0x13: _Command(_put_shifted, "IIi"),
    _PUT_SILENTLY: _Command(_as_misc("put"), "II"),
    0x20: _Command(_as_misc("out"), "I"),
    0x30: _Command(_as_misc("get", _pack_with_size), "I"),
    0x31: _Command(_get_many, "I", has_list=True),
    0x38: _Command(_as_misc("get", lambda data: pack("!I", len(data))), "I"),
    0x50: _Command(_as_misc("iterinit")),
    0x51: _Command(_as_misc("iternext", _pack_with_size)),
    0x58: _Command(_keys_with_prefix, "Ii"),
    0x60: _Command(_add_integer, "Ii"),
    0x61: _Command(_add_float, "Iqq"),
    0x68: _Command(_run_script, "IiII"),
    0x70: _Command(_as_misc("sync")),
    0x71: _Command(_as_misc("optimize"), "I"),
    0x72: _Command(_as_misc("vanish")),
    0x73: _Command(_unsupported, "I"),
    0x74: _Command(_unsupported, "Iqi"),
    0x78: _Command(_unsupported, "Iiqi"),
    0x80: _Command(_count),
    0x81: _Command(_bytes_used),
    0x88: _Command(_status),
    _MISC: _Command(_misc, "IiI", has_list=True),
}
"""Each command by its number."""


def tyrant(service: Service) -> TyrantDialect:
    """Return the dialect of a new connection."""
    return TyrantDialect(service.limits, service.hello.frame_bytes_max)
