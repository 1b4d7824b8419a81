"""Kyoto Tycoon's binary protocol: four requests, each about many records. All numbers are big-endian.

A request begins with a *magic* byte, which its reply repeats. An error reply is a single byte, with no reason.

Each request has a parser, which reads it piece by piece with ``yield from`` (see ``feeding.py``). The parser returns
the request's flags and its *steps*: a generator that later runs the operations, and returns the reply without its magic
byte.
"""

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


def _run_and_encode(magic: bytes, wants_reply: bool, steps: Steps[bytes]) -> Steps[bytes]:
    """Run steps, and return the reply or the error byte. Returns empty bytes if the client wants no reply."""
    try:
        reply = magic + (yield from steps)
    except KeyspaceError:
        reply = ERROR
    return reply if wants_reply else b""


def _read_set_bulk(budget: Budget, encoding: Encoding) -> Reading:
    """Parse ``set_bulk``, which stores records. Its reply is their number."""
    flags, record_count = unpack("!II", (yield from budget.read(8)))
    rows = []
    for _ in range(budget.check_count(record_count)):
        database, key_size, value_size, expires = unpack("!HIIq", (yield from budget.read(18)))
        key = yield from budget.read(key_size)
        rows.append((database, key, encoding.encode((yield from budget.read(value_size))), expire_of(expires)))

    def steps() -> Steps[bytes]:
        yield from records.set_many(rows)
        return pack("!I", len(rows))

    return flags, steps()


def _read_keys(budget: Budget) -> Reading:
    """Parse a request that lists keys. Returns its flags, and a list of (database, key)."""
    flags, key_count = unpack("!II", (yield from budget.read(8)))
    addresses = []
    for _ in range(budget.check_count(key_count)):
        database, key_bytes = unpack("!HI", (yield from budget.read(6)))
        addresses.append((database, (yield from budget.read(key_bytes))))
    return flags, addresses


def _read_remove_bulk(budget: Budget, encoding: Encoding) -> Reading:
    flags, addresses = yield from _read_keys(budget)

    def steps() -> Steps[bytes]:
        return pack("!I", (yield from records.delete_many(addresses)))

    return flags, steps()


def _read_get_bulk(budget: Budget, encoding: Encoding) -> Reading:
    """Parse ``get_bulk``. Its reply is the number of records that exist, followed by those records."""
    flags, databases_and_keys = yield from _read_keys(budget)

    def steps() -> Steps[bytes]:
        encoded_records = []
        reply_budget = encoding.reply_budget()
        for database, group in groupby(databases_and_keys, itemgetter(0)):
            # A budget limits the size of a reply. A fresh one limits these stored records, and reply_budget counts the
            # values after decoding.
            rows = yield from encoding.reply_budget().run(records.get_many(database, [key for _, key in group]))
            for key, record in rows:
                value = reply_budget.spend(encoding.decode(record))
                head = pack("!HIIq", database, len(key), len(value), expires_s(record))
                encoded_records.append(head + key + value)
        return b"".join([pack("!I", len(encoded_records)), *encoded_records])

    return flags, steps()


def _read_play_script(budget: Budget, encoding: Encoding) -> Reading:
    """Parse ``play_script``, which calls a Lua function. Its arguments and results are key-value pairs."""
    flags, name_bytes, argument_count = unpack("!III", (yield from budget.read(12)))
    name = yield from budget.read(name_bytes)
    arguments = {}
    for _ in range(budget.check_count(argument_count)):
        key_bytes, value_bytes = unpack("!II", (yield from budget.read(8)))
        key = yield from budget.read(key_bytes)
        arguments[key] = yield from budget.read(value_bytes)

    def steps() -> Steps[bytes]:
        results = yield from run_script(name, arguments)
        rows = []
        for key, value in results.items():
            sizes = pack("!II", len(key), len(value))
            rows.append(sizes + key + value)
        return pack("!I", len(rows)) + b"".join(rows)

    return flags, steps()


def run_script(name: bytes, arguments: dict[bytes, bytes]) -> Steps[dict[bytes, bytes]]:
    """Run a Lua function that takes and returns a table. The ``db`` argument selects the database; the default is 0.

    A result that is not a table is returned under the empty key, and ``nil`` gives no pairs.
    """
    database_text = arguments.get(b"db", b"")
    database = int(database_text) if database_text.isdigit() and len(database_text) < 6 else 0
    script_arguments = {key: value for key, value in arguments.items() if key != b"db"}
    result = script_result((yield script_call(database, name.decode(errors="replace"), script_arguments)), text=False)
    if isinstance(result, list):  # a table with the keys 1 to n
        result = dict(enumerate(result, 1))
    pairs = result.items() if isinstance(result, dict) else [] if result is None else [(b"", result)]
    return {records.lua_text(key): records.lua_text(value) for key, value in pairs}


_READERS: Final[dict[bytes, Callable[[Budget, Encoding], Reading]]] = {
    PLAY_SCRIPT: _read_play_script,
    SET_BULK: _read_set_bulk,
    REMOVE_BULK: _read_remove_bulk,
    GET_BULK: _read_get_bulk,
}
MAGICS: Final = frozenset(_READERS)
"""The first bytes of requests."""


def read_request(magic: bytes, request_bytes_max: int, value_bytes_max: int) -> Reading:
    """Read what follows the first byte. Returns a :class:`Request`."""
    budget = Budget(request_bytes_max)
    flags, steps = yield from _READERS[magic](budget, Encoding(value_bytes_max))
    wants_reply = magic == GET_BULK or not flags & _NO_REPLY
    # Other clients wait for silent writes, but not for a script, which may take long.
    return Request(_run_and_encode(magic, wants_reply, steps), budget.used, not wants_reply and magic != PLAY_SCRIPT)
