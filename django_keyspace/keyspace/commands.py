"""Converts the arguments, results and errors of Keyspace commands.

The original has only byte strings. Here a ``str`` is stored as text and ``bytes`` as bytes, so that caches and Kyoto clients
read the same values. Numbers that those have written are read as text. Such values are *plain*, unlike the pickles and
other serialized objects of a cache, which this API cannot return.

A *call* is an operation for the store, as the tuple ``(name, database, *arguments)``. The commands follow the
original's Python API documentation.
"""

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

type Text = str | bytes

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


def _protect_unreadable_values(execute: Callable[..., Any], calls: Sequence[Call]) -> list[Call]:
    """Return the calls, with each ``remove`` of a value that is not plain replaced by a ``get``.

    ``remove`` deletes a value and returns it. If this API cannot return it, the command must fail without deleting it,
    which the ``get`` achieves. This reads the values first.
    """
    removes = [call for call in calls if call[0] == "remove"]
    if not removes:
        return list(calls)
    # A key that another of these calls writes is not protected, since the remove may find a different value from the
    # one that is stored now.
    written_keys: set[bytes] = set()
    for call in calls:
        if call[0] != "remove":
            written_keys.update(named_keys(call) or ())
    keys = [key for _, _, key in removes]
    _, database, _ = removes[0]
    # The extra key at the end keeps this read out of the cache's hit ratio.
    records = zip(keys, execute("get_many", database, [*keys, UNCOUNTED_KEY]), strict=False)
    protected_keys = {key for key, record in records if record and not _is_plain(record)} - written_keys
    safe_calls = []
    for call in calls:
        is_protected = call[0] == "remove" and call[2] in protected_keys
        safe_calls.append(("get", *call[1:]) if is_protected else call)
    return safe_calls


def execute_write(execute: Callable[..., Any], limit_bytes: int, name: str, *arguments: Any) -> Any:
    """Execute a write, and return its result. Values that a cache has stored need extra steps:

    - A ``remove``, alone or in a batch, must not delete a value that it cannot return.
    - The store compares stored bytes, so a ``cas`` fails on a compressed value even if it matches. Such a value is
      compared here, and then swapped on condition that the record is unchanged.
    """
    if name == "remove":
        return execute(*_protect_unreadable_values(execute, [(name, *arguments)])[0])
    if name == "batch":
        return execute(name, _protect_unreadable_values(execute, arguments[0]))
    result = execute(name, *arguments)
    if name == "cas":
        database, (_, key, _, expected), *value_and_expiry = arguments
        # The result of a cas is (whether it swapped, the record that it found).
        while not result[0] and _has_payload(result[1], expected, limit_bytes):
            result = execute("cas", database, unchanged(key, result[1]), *value_and_expiry)
    return result


def _has_payload(record: bytes | None, payload: bytes, limit_bytes: int) -> bool:
    """Return True if a record exists, is plain, and has this payload once it is decompressed."""
    return record is not None and _is_plain(record) and plain_payload(record, limit_bytes) == payload


def missing(key: bytes) -> MissingKey:
    """Return the error for a missing key."""
    return MissingKey(f"The key {to_text(key)!r:.80} does not exist. Nothing was changed.")


def _require_existing_key(call: Call, result: Any, limit_bytes: int) -> bytes:
    """Raise :class:`MissingKey` if the result says that the key did not exist. The command has no value."""
    if result is False:
        raise missing(call[2])
    return b""


def _old_value(call: Call, result: Any, limit_bytes: int) -> bytes:
    """Return the value of the record in the result. Raises :class:`MissingKey` if there was none."""
    if result is None:
        raise missing(call[2])
    return plain_payload(result, limit_bytes)


def _new_value(call: Call, result: Any, limit_bytes: int) -> bytes:
    """Return the value that a ``cas`` has stored. Raises if the key was missing, or had another value."""
    swapped, record = result
    if swapped:
        value: Value = call[3]
        _, _, payload = value
        return payload
    if record is None:
        raise missing(compared_key(call))
    raise ConditionFailed("The stored value does not match the test value. Nothing was changed.")


def _number_text(call: Call, result: Any, limit_bytes: int) -> bytes:
    return b"%d" % result


def _no_value(call: Call, result: Any, limit_bytes: int) -> bytes:
    return b""


OUTCOMES: Final[dict[str, Callable[[Call, Any, int], bytes]]] = {
    "get": _old_value,
    "set": _no_value,
    "cas": _new_value,
    "incr": _number_text,
    "rename": _require_existing_key,
    "delete": _require_existing_key,
    "remove": _old_value,
    "prune": _no_value,
    "set_expiry": _no_value,
    "remove_expiry": _no_value,
    "clear_expiries": _no_value,
}
"""For each operation, a function that converts its result to the command's value or error."""


def key_of(call: Call) -> bytes:
    """Return a command's key: the old key of a rename, the prefix of a prune, and empty for clear_expiries."""
    if call[0] == "cas":
        return compared_key(call)
    return call[2] if len(call) > 2 else b""
