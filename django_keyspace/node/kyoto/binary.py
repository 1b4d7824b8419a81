"""Kyoto Tycoon's binary protocol: four requests, each about many records. All numbers are big-endian.

An error reply is a single byte, with no reason.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import groupby
from operator import itemgetter
from struct import pack, unpack
from typing import Final

from django_keyspace.dialects.kyoto import records
from django_keyspace.dialects.kyoto.expiry import expire_of, expires_s
from django_keyspace.dialects.kyoto.records import Encoding
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node.kyoto.feeding import Budget, Reading, Request
from django_keyspace.operations.steps import Steps
from django_keyspace.scripting import script_call, script_result

ERROR: Final = b"\xbf"
PLAY_SCRIPT = b"\xb4"
SET_BULK = b"\xb8"
REMOVE_BULK = b"\xb9"
GET_BULK = b"\xba"
_NO_REPLY: Final = 1


def _guarded(magic: bytes, wants_answer: bool, steps: Steps[bytes]) -> Steps[bytes]:
    """Run steps, and return the reply or the error byte. Returns empty bytes if the client wants no reply."""
    try:
        answer = magic + (yield from steps)
    except KeyspaceError:
        answer = ERROR
    return answer if wants_answer else b""


def _set_bulk(budget: Budget, encoding: Encoding) -> Reading:
    flags, number = unpack("!II", (yield from budget.read(8)))
    rows = []
    for _ in range(budget.check_count(number)):
        database, key_bytes, value_bytes, expires = unpack("!HIIq", (yield from budget.read(18)))
        key = yield from budget.read(key_bytes)
        rows.append((database, key, encoding.encode((yield from budget.read(value_bytes))), expire_of(expires)))

    def steps() -> Steps[bytes]:
        yield from records.set_many(rows)
        return pack("!I", len(rows))

    return flags, steps()


def _keys(budget: Budget) -> Reading:
    flags, number = unpack("!II", (yield from budget.read(8)))
    addresses = []
    for _ in range(budget.check_count(number)):
        database, key_bytes = unpack("!HI", (yield from budget.read(6)))
        addresses.append((database, (yield from budget.read(key_bytes))))
    return flags, addresses


def _remove_bulk(budget: Budget, encoding: Encoding) -> Reading:
    flags, addresses = yield from _keys(budget)

    def steps() -> Steps[bytes]:
        return pack("!I", (yield from records.delete_many(addresses)))

    return flags, steps()


def _get_bulk(budget: Budget, encoding: Encoding) -> Reading:
    flags, addresses = yield from _keys(budget)

    def steps() -> Steps[bytes]:
        found = []
        reply = encoding.reply_budget()
        for database, group in groupby(addresses, itemgetter(0)):
            rows = yield from encoding.reply_budget().run(records.get_many(database, [key for _, key in group]))
            for key, record in rows:
                data = reply.spend(encoding.decode(record))
                head = pack("!HIIq", database, len(key), len(data), expires_s(record))
                found.append(head + key + data)
        return b"".join([pack("!I", len(found)), *found])

    return flags, steps()


def _play_script(budget: Budget, encoding: Encoding) -> Reading:
    flags, name_bytes, number = unpack("!III", (yield from budget.read(12)))
    name = yield from budget.read(name_bytes)
    arguments = {}
    for _ in range(budget.check_count(number)):
        key_bytes, value_bytes = unpack("!II", (yield from budget.read(8)))
        key = yield from budget.read(key_bytes)
        arguments[key] = yield from budget.read(value_bytes)

    def steps() -> Steps[bytes]:
        found = yield from run_script(name, arguments)
        rows = []
        for key, value in found.items():
            sizes = pack("!II", len(key), len(value))
            rows.append(sizes + key + value)
        return pack("!I", len(rows)) + b"".join(rows)

    return flags, steps()


def run_script(name: bytes, arguments: dict[bytes, bytes]) -> Steps[dict[bytes, bytes]]:
    """Run a Lua function that takes and returns a table. The ``db`` argument selects the database."""
    number = arguments.get(b"db", b"")
    database = int(number) if number.isdigit() and len(number) < 6 else 0
    given = {key: value for key, value in arguments.items() if key != b"db"}
    answer = script_result((yield script_call(database, name.decode(errors="replace"), given)), text=False)
    if isinstance(answer, list):  # a table with the keys 1 to n
        answer = dict(enumerate(answer, 1))
    pairs = answer.items() if isinstance(answer, dict) else [] if answer is None else [(b"", answer)]
    return {records.lua_text(key): records.lua_text(value) for key, value in pairs}


_READERS: Final[dict[bytes, Callable[[Budget, Encoding], Reading]]] = {
    PLAY_SCRIPT: _play_script,
    SET_BULK: _set_bulk,
    REMOVE_BULK: _remove_bulk,
    GET_BULK: _get_bulk,
}
MAGICS: Final = frozenset(_READERS)
"""The first bytes of requests."""


def read_request(magic: bytes, request_bytes_max: int, value_bytes_max: int) -> Reading:
    """Read what follows the first byte. Returns a :class:`Request`."""
    budget = Budget(request_bytes_max)
    flags, steps = yield from _READERS[magic](budget, Encoding(value_bytes_max))
    wants_answer = magic == GET_BULK or not flags & _NO_REPLY
    # Other clients wait for silent writes, but not for a script, which may take long.
    return Request(_guarded(magic, wants_answer, steps), budget.used, not wants_answer and magic != PLAY_SCRIPT)
