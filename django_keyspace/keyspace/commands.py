"""Converts the arguments, results and errors of Keyspace commands.

The original has only byte strings. Here a ``str`` is stored as text and ``bytes`` as bytes, so that caches and Kyoto clients
read the same values. Numbers that those have written are read as text. The commands follow the original's Python API
documentation.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from django_keyspace.exceptions import ConditionFailed, InvalidArgument, InvalidKey, MissingKey, WrongType
from django_keyspace.operations import Call, Value, check_key, compared_key, named_keys, value_too_large
from django_keyspace.store.records.record import (
    FLAGS_AT,
    NATIVE_TYPES,
    TYPE_AT,
    Flag,
    ValueType,
    inflate,
    payload_of,
    unchanged,
)
from django_keyspace.store.records.tag_records import UNCOUNTED_KEY

Text = str | bytes

_TEXT = int(ValueType.TEXT)
_BYTES = int(ValueType.BYTES)
_PLAIN_TYPES: Final = frozenset(
    {*(int(value_type) for value_type in NATIVE_TYPES), int(ValueType.RAW), int(ValueType.JSON)}
)
_COMPRESSED = int(Flag.COMPRESSED)
_SIGNED = int(Flag.SIGNED)
FLAGS: Final = int(Flag.DECIMAL)
"""The flags of Keyspace's records: their text can be incremented, and they are never evicted."""


def to_bytes(name: str, text: Any) -> bytes:
    """Return the bytes of a ``str`` or ``bytes``. Surrogate escapes, as :func:`to_text` makes them, become their bytes again.

    Raises:
        InvalidArgument: the argument has another type, or cannot be encoded as UTF-8.
    """
    if isinstance(text, str):
        try:
            return str.encode(text)
        except UnicodeEncodeError:
            try:
                return str.encode(text, "utf-8", "surrogateescape")
            except UnicodeEncodeError as error:
                raise InvalidArgument(
                    f"Argument {name!r} cannot be encoded as UTF-8: {error}. Nothing was changed. Pass bytes."
                ) from None
    if isinstance(text, bytes):
        return bytes(text)
    raise InvalidArgument(f"Argument {name!r} must be str or bytes, not {type(text).__name__}. Nothing was changed.")


def to_key(name: str, key: Any) -> bytes:
    """Validate a key and return its bytes. Raises :class:`InvalidKey`."""
    try:
        data = to_bytes(name, key)
    except InvalidArgument as error:
        raise InvalidKey(str(error)) from None
    check_key(name, data)
    return data


def to_value(name: str, value: Any, limit_bytes: int) -> Value:
    """Validate a value and return its stored form. Raises :class:`InvalidArgument`."""
    payload = to_bytes(name, value)
    if len(payload) > limit_bytes:
        raise value_too_large(len(payload), limit_bytes)
    if isinstance(value, str) and (payload.isascii() or _is_utf8(payload)):
        return _TEXT, FLAGS, payload
    return _BYTES, FLAGS, payload


def _is_utf8(payload: bytes) -> bool:
    try:
        payload.decode()
    except UnicodeDecodeError:
        return False
    return True


def to_text(data: bytes) -> str:
    """Decode UTF-8 losslessly, with surrogate escapes like :func:`os.fsdecode`."""
    return data.decode("utf-8", "surrogateescape")


def plain_payload(record: bytes, limit_bytes: int) -> bytes:
    """Return the bytes that a record stands for.

    Raises:
        WrongType: it holds a Python object that was serialized, not text, bytes or a number.
        DamagedStore: the record is corrupt.
    """
    if not _is_plain(record):
        raise WrongType(
            "The value under the key is a serialized Python object that a cache has stored, not text, bytes or a number. "
            "Read it through that cache."
        )
    payload = payload_of(record)
    return inflate(payload, limit_bytes) if record[FLAGS_AT] & _COMPRESSED else payload


def _is_plain(record: bytes) -> bool:
    return record[TYPE_AT] in _PLAIN_TYPES and not record[FLAGS_AT] & _SIGNED


def _sparing_objects(execute: Callable[..., Any], calls: Sequence[Call]) -> list[Call]:
    """Turn each ``remove`` of a value that this API cannot return into a read, which then fails without deleting it."""
    removes = [call for call in calls if call[0] == "remove"]
    if not removes:
        return list(calls)
    written: set[bytes] = set()  # what is stored under these keys now may not be what the remove finds
    for call in calls:
        if call[0] != "remove":
            written.update(named_keys(call) or ())
    keys = [key for _, _, key in removes]
    _, database, _ = removes[0]
    records = zip(keys, execute("get_many", database, [*keys, UNCOUNTED_KEY]), strict=False)
    spared = {key for key, record in records if record and not _is_plain(record)} - written
    changed = []
    for call in calls:
        is_spared = call[0] == "remove" and call[2] in spared
        changed.append(("get", *call[1:]) if is_spared else call)
    return changed


def execute_write(execute: Callable[..., Any], limit_bytes: int, name: str, *arguments: Any) -> Any:
    """Execute a write. The store compares stored bytes, so a ``cas`` on a value that a cache has compressed is compared here."""
    if name == "remove":
        return execute(*_sparing_objects(execute, [(name, *arguments)])[0])
    if name == "batch":
        return execute(name, _sparing_objects(execute, arguments[0]))
    answer = execute(name, *arguments)
    if name == "cas":
        database, (_, key, _, test), *rest = arguments
        while not answer[0] and _holds(answer[1], test, limit_bytes):
            answer = execute("cas", database, unchanged(key, answer[1]), *rest)
    return answer


def _holds(record: bytes | None, payload: bytes, limit_bytes: int) -> bool:
    return record is not None and _is_plain(record) and plain_payload(record, limit_bytes) == payload


def missing(key: bytes) -> MissingKey:
    """Return the error for a missing key."""
    return MissingKey(f"The key {to_text(key)!r:.80} does not exist. Nothing was changed.")


def _present(call: Call, answer: Any, limit_bytes: int) -> bytes:
    """Convert a result that says whether the key existed."""
    if answer is False:
        raise missing(call[2])
    return b""


def _old_value(call: Call, answer: Any, limit_bytes: int) -> bytes:
    """Convert a result that is the old record, or None."""
    if answer is None:
        raise missing(call[2])
    return plain_payload(answer, limit_bytes)


def _swapped(call: Call, answer: Any, limit_bytes: int) -> bytes:
    swapped, record = answer
    if swapped:
        value: Value = call[3]
        _, _, payload = value
        return payload
    if record is None:
        raise missing(compared_key(call))
    raise ConditionFailed("The stored value does not match the test value. Nothing was changed.")


def _number(call: Call, answer: Any, limit_bytes: int) -> bytes:
    return b"%d" % answer


def _done(call: Call, answer: Any, limit_bytes: int) -> bytes:
    return b""


OUTCOMES: Final[dict[str, Callable[[Call, Any, int], bytes]]] = {
    "get": _old_value,
    "set": _done,
    "cas": _swapped,
    "incr": _number,
    "rename": _present,
    "delete": _present,
    "remove": _old_value,
    "prune": _done,
    "set_expiry": _done,
    "remove_expiry": _done,
    "clear_expiries": _done,
}
"""For each operation, a function that converts its result to the command's value or error."""


def key_of(call: Call) -> bytes:
    """Return a command's key: the old key of a rename, the prefix of a prune, and empty for clear_expiries."""
    if call[0] == "cas":
        return compared_key(call)
    return call[2] if len(call) > 2 else b""
