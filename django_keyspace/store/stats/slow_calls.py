"""Records slow calls of a folder's store: operation, key, duration and process, but no values.

The calls go into a small file beside the data, one JSON object per line, which the management commands read. The file is
written only after a slow call, and is rotated when it is full. Nothing else depends on it.
"""

import contextlib
import json
import os
from collections.abc import Sequence
from time import time_ns
from typing import Any, Final, NamedTuple

from django_keyspace._platform import replace_file
from django_keyspace.operations import OPERATIONS, Call, unwrap
from django_keyspace.operations.collections import command_of
from django_keyspace.store.files.file_ownership import create_file, ignore_os_errors

SLOW_S: Final = 0.01
"""Calls that take at least this long are recorded."""
KEYS_KEPT: Final = 3
KEY_BYTES_KEPT: Final = 100
SLOW_FILE: Final = "keyspace.slow"
_FILE_BYTES_MAX: Final = 64 * 1024
_KEY_PARAMETERS: Final = frozenset({"key", "prefix", "new_key"})


class SlowCall(NamedTuple):
    """One slow call.

    Attributes:
        at_s: when it was answered, in seconds since the epoch.
        seconds: how long it took.
        operation: the operation's name.
        database: number of the database; None for operations without one.
        keys: the first keys.
        keys_in_all: the total number of keys.
        client: the address of the client.
    """

    at_s: float
    seconds: float
    operation: str
    database: int | None
    keys: tuple[bytes, ...]
    keys_in_all: int
    client: str


def slow_call(call: Call, seconds: float, client: str) -> SlowCall:
    """Return the record of a slow call."""
    database, keys = describe(call)
    first_keys = tuple(key[:KEY_BYTES_KEPT] for key in keys[:KEYS_KEPT])
    return SlowCall(time_ns() / 1e9, seconds, call[0], database, first_keys, len(keys), client)


def note_in_folder(folder: str, calls: Sequence[Call], seconds: float) -> None:
    """Record a slow transaction or read in the store's folder. Errors are ignored."""
    call = unwrap(calls[0]) if len(calls) == 1 else ("batch", calls)
    fields = slow_call(call, seconds, str(os.getpid()))._asdict()
    fields["keys"] = [key.decode(errors="surrogateescape") for key in fields["keys"]]
    path = os.path.join(folder, SLOW_FILE)
    with ignore_os_errors():
        if os.path.exists(path) and os.path.getsize(path) > _FILE_BYTES_MAX:
            replace_file(path, f"{path}.old")
        descriptor = create_file(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        try:
            os.write(descriptor, json.dumps(fields).encode() + b"\n")
        finally:
            os.close(descriptor)


def read_folder(folder: str) -> list[dict[str, Any]]:
    """Return the slow calls of a folder, latest first. Truncated lines are skipped."""
    slow_calls: list[dict[str, Any]] = []
    for name in (f"{SLOW_FILE}.old", SLOW_FILE):
        with contextlib.suppress(OSError), open(os.path.join(folder, name), encoding="utf-8", errors="replace") as file:
            for line in file:
                with contextlib.suppress(ValueError, TypeError):
                    fields = json.loads(line)
                    if set(fields) == set(SlowCall._fields):
                        slow_calls.append(fields)
    return slow_calls[::-1]


def describe(call: Call) -> tuple[int | None, list[bytes]]:
    """Return the database and the keys of a call, which is a tuple of an operation's name and its arguments.

    The names of the operation's parameters tell which arguments hold keys. For a batch, this returns its first database and
    all its keys. The database is None if the operation has none, or is unknown.
    """
    operation = OPERATIONS.get(call[0])
    if operation is None:
        return None, []
    database: int | None = None
    keys: list[bytes] = []
    for (name, _), argument in zip(operation.parameters, call[1:], strict=False):
        if name == "database":
            database = argument
        elif name in _KEY_PARAMETERS:
            keys.append(argument)
        elif name == "keys":
            keys += argument
        elif name == "pairs":
            keys += [key for key, _ in argument]
        elif name == "words":
            # The arguments of a command on collections.
            keys += command_of(call).keys_of(argument)
        elif name == "condition":
            keys.append(argument[1])
        elif name == "calls":
            for inner_call in argument:
                inner_database, inner_keys = describe(inner_call)
                database = inner_database if database is None else database
                keys += inner_keys
    return database, keys
