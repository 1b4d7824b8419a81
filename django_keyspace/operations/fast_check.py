"""Fast path: recognizes the most common calls as valid, without ``operations.check_call``.

A node validates every call, which is a tuple ``(name, *arguments)``. Nearly all calls use a few operations with simple
arguments. For these, one expression replaces a function call per argument, and lists are checked as a whole.

Each check returns True for "certainly valid" and False for "unknown", so it may leave out rare forms of an argument. It
may also fail to unpack a malformed call, which ``passes_fast_check`` takes for False. Only ``check_call`` defines
validity and reports errors. A test compares the two.
"""

from collections.abc import Callable
from typing import Any, Final

from django_keyspace.operations.arguments import (
    BATCH_OPERATIONS_MAX,
    DEADLINE_MS_MAX,
    INT64_MAX,
    INT64_MIN,
    KEY_BYTES_MAX,
    LEVELS,
    SESSION_ID_BYTES,
    Limits,
)

_BYTES: Final = {bytes}
_INT: Final = {int}
_TUPLE: Final = {tuple}
_ONCE_TYPES: Final = (bytes, int, int, bool, tuple)


def passes_fast_check(call: Any, limits: Limits) -> bool:
    """Return True if a call is certainly valid.

    Arguments:
        call: ``(name, *arguments)`` as it came over the wire: a tuple, with tuples in it.
        limits: sizes to check against.
    Returns:
        False if the call needs ``check_call``. It may still be valid.
    """
    try:
        return _FAST_CHECKS[call[0]](call, limits)
    except LookupError, TypeError, ValueError:  # another operation, or another number of arguments
        return False


def _is_valid_key_call(call: Any, limits: Limits) -> bool:
    """Check a call with a database and a key."""
    _, database, key = call
    return (
        type(database) is int
        and 0 <= database < limits.databases
        and type(key) is bytes
        and 0 < len(key) <= KEY_BYTES_MAX
    )


def _is_valid_get(call: Any, limits: Limits) -> bool:
    _, database, key, held = call if len(call) == 4 else (*call, b"")
    return (
        type(database) is int
        and 0 <= database < limits.databases
        and type(key) is type(held) is bytes
        and 0 < len(key) <= KEY_BYTES_MAX >= len(held)
    )


def _is_valid_keys_call(call: Any, limits: Limits) -> bool:
    """Check a call with a database and a list of keys."""
    _, database, keys = call
    return type(database) is int and 0 <= database < limits.databases and _are_valid_keys(keys)


def _are_valid_keys(keys: Any) -> bool:
    if type(keys) is not tuple or not 0 < len(keys) <= BATCH_OPERATIONS_MAX:
        return False
    if set(map(type, keys)) != _BYTES:
        return False
    lengths = set(map(len, keys))
    return min(lengths) > 0 and max(lengths) <= KEY_BYTES_MAX


def _is_valid_set(call: Any, limits: Limits) -> bool:
    """Return True if a ``set`` is certainly valid. Its ``expire`` must be None or a timeout to pass here."""
    _, database, key, value, expire, presence = call
    if type(value) is not tuple:
        return False
    value_type, flags, payload = value
    return (
        type(database) is int
        and 0 <= database < limits.databases
        and type(key) is bytes
        and 0 < len(key) <= KEY_BYTES_MAX
        and type(value_type) is type(flags) is int
        and 0 <= value_type <= 255
        and 0 <= flags <= 255
        and type(payload) is bytes
        and len(payload) <= limits.value_bytes_max
        and (expire is None or (type(expire) is int and 0 <= expire <= DEADLINE_MS_MAX))
        and type(presence) is str
        and presence in ("always", "absent", "present")
    )


def _is_valid_set_tagged(call: Any, limits: Limits) -> bool:
    start, tag_record = call[6:]
    return (
        type(start) is type(tag_record) is bytes
        and len(start) <= KEY_BYTES_MAX >= len(tag_record)
        and _is_valid_set(call[:6], limits)
    )


def _is_valid_set_many(call: Any, limits: Limits) -> bool:
    """Return True if a ``set_many`` is certainly valid. Each pair is ``(key, (value_type, flags, payload))``."""
    _, database, pairs, expire = call
    if not (type(database) is int and 0 <= database < limits.databases):
        return False
    if expire is not None and not (type(expire) is int and 0 <= expire <= DEADLINE_MS_MAX):
        return False
    if type(pairs) is not tuple or not 0 < len(pairs) <= BATCH_OPERATIONS_MAX:
        return False
    if not _are_tuples_of_length(pairs, 2):
        return False
    # Transpose the pairs, so that each column is checked as a whole, without a loop in Python.
    keys, values = zip(*pairs, strict=True)
    if not _are_valid_keys(keys) or not _are_tuples_of_length(values, 3):
        return False
    value_types, flags, payloads = zip(*values, strict=True)
    return _fit_in_one_byte(value_types) and _fit_in_one_byte(flags) and _are_valid_payloads(payloads, limits)


def _are_tuples_of_length(items: tuple[Any, ...], length: int) -> bool:
    if set(map(type, items)) != _TUPLE:
        return False
    return set(map(len, items)) == {length}


def _fit_in_one_byte(numbers: tuple[Any, ...]) -> bool:
    if set(map(type, numbers)) != _INT:
        return False
    distinct = set(numbers)
    lowest: int = min(distinct)
    highest: int = max(distinct)
    return lowest >= 0 and highest <= 255


def _are_valid_payloads(payloads: tuple[Any, ...], limits: Limits) -> bool:
    if set(map(type, payloads)) != _BYTES:
        return False
    longest: int = max(map(len, payloads))
    return longest <= limits.value_bytes_max


def _is_valid_incr(call: Any, limits: Limits) -> bool:
    """Return True if an ``incr`` is certainly valid. Its ``expire`` must be None or a timeout to pass here."""
    _, database, key, delta, default, expire, flags = call
    return (
        type(database) is type(delta) is type(flags) is int
        and 0 <= database < limits.databases
        and type(key) is bytes
        and 0 < len(key) <= KEY_BYTES_MAX
        and INT64_MIN <= delta <= INT64_MAX
        and (default is None or (type(default) is int and INT64_MIN <= default <= INT64_MAX))
        and (expire is None or (type(expire) is int and 0 <= expire <= DEADLINE_MS_MAX))
        and 0 <= flags <= 255
    )


def _is_valid_once(call: Any, limits: Limits) -> bool:
    _, session, sequence, lowest, is_retry, inner, script_result = call
    return (
        (type(session), type(sequence), type(lowest), type(is_retry), type(inner)) == _ONCE_TYPES
        and len(session) == SESSION_ID_BYTES
        and 1 <= lowest <= sequence <= INT64_MAX
        and script_result is None
        and _FAST_WRITE_CHECKS[inner[0]](inner, limits)
    )


def _is_valid_at(call: Any, limits: Limits) -> bool:
    _, level, min_index, max_staleness_ms, inner = call
    return (
        type(inner) is tuple
        and type(level) is str
        and level in LEVELS
        and type(min_index) is int
        and 0 <= min_index <= INT64_MAX
        and (max_staleness_ms is None or (type(max_staleness_ms) is int and 0 <= max_staleness_ms <= INT64_MAX))
        and _FAST_READ_CHECKS[inner[0]](inner, limits)
    )


type _Check = Callable[[Any, Limits], bool]

_FAST_WRITE_CHECKS: Final[dict[str, _Check]] = {
    "set": _is_valid_set,
    "set_tagged": _is_valid_set_tagged,
    "set_many": _is_valid_set_many,
    "delete": _is_valid_key_call,
    "delete_many": _is_valid_keys_call,
    "remove": _is_valid_key_call,
    "incr": _is_valid_incr,
}

_FAST_READ_CHECKS: Final[dict[str, _Check]] = {
    "get": _is_valid_get,
    "get_many": _is_valid_keys_call,
    "exists": _is_valid_key_call,
    "length": _is_valid_key_call,
    "ttl": _is_valid_key_call,
}

_FAST_CHECKS: Final[dict[str, _Check]] = {
    **_FAST_READ_CHECKS,
    **_FAST_WRITE_CHECKS,
    "once": _is_valid_once,
    "at": _is_valid_at,
    "node_term": lambda call, limits: len(call) == 1,
}
