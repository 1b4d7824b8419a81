"""Converts a site's values to MessagePack, and back."""

from typing import Any

import msgpack


def dump_msgpack(value: Any, limit_bytes: int) -> bytes:
    """Return a value's MessagePack. Raises TypeError, ValueError or OverflowError if it could not be loaded again.

    The caller refuses a payload of more than ``limit_bytes``, so that one is not loaded, which would take many times its size.
    """
    payload: bytes = msgpack.packb(value, use_bin_type=True)
    if len(payload) > limit_bytes:
        return payload
    try:
        load_msgpack(payload)  # the library packs more than it can unpack, such as a frozen dict as a key
    except (TypeError, ValueError) as error:
        raise ValueError(f"it could not be loaded again ({str(error) or 'nested too deeply'})") from error
    return payload


def load_msgpack(payload: bytes) -> Any:
    """Return the value of a payload. A tuple comes back as a list, unless it is the key of a dict."""
    try:
        # Fast path: saves a call for each dict, since few have tuples as keys.
        return msgpack.unpackb(payload, raw=False, strict_map_key=False)
    except TypeError:  # a list is not hashable
        return msgpack.unpackb(payload, raw=False, strict_map_key=False, object_pairs_hook=_dict_with_tuple_keys)


def _dict_with_tuple_keys(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    return {_as_key(key): value for key, value in pairs}


def _as_key(key: Any) -> Any:
    return tuple(map(_as_key, key)) if isinstance(key, list) else key
