"""The lower limit on keys in a store on Windows, whose LMDB takes keys of 511 bytes.

Reads and deletes of longer keys find nothing. Clients keep the usual limit, because their node may run on Linux.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from django_keyspace._platform import LMDB_ENGINE, SYSTEM
from django_keyspace.exceptions import KeyTooLong
from django_keyspace.operations import KEY_BYTES_MAX, MODELS_BASE, created_keys

if TYPE_CHECKING:
    from django_keyspace.store.tables.write_transaction import WriteContext

STORED_KEY_BYTES_MAX: Final[int] = KEY_BYTES_MAX if LMDB_ENGINE else 500
"""The longest key that a store on this system can hold. The store's indexes put up to 11 bytes in front of it."""

type _Write = Callable[..., Any]


def with_key_limit(writes: Mapping[str, _Write]) -> dict[str, _Write]:
    """Return write operations that refuse keys above :data:`STORED_KEY_BYTES_MAX` before they change anything."""
    if STORED_KEY_BYTES_MAX == KEY_BYTES_MAX:
        return dict(writes)
    return {name: _limited(name, write) for name, write in writes.items()}


def _limited(name: str, write: _Write) -> _Write:
    def limited(context: WriteContext, *arguments: Any) -> Any:
        for key in _new_keys(name, arguments):
            if len(key) > STORED_KEY_BYTES_MAX:
                raise KeyTooLong(f"{describe_long_key(arguments[0], key)} Nothing was changed. {_remedy(arguments[0])}")
        return write(context, *arguments)

    return limited


def _new_keys(name: str, arguments: Sequence[Any]) -> Sequence[bytes]:
    if name == "set_expiry":
        return arguments[1:2]
    return arguments[2:3] if name == "rename" else created_keys((name, *arguments))


def describe_long_key(database: int, key: bytes) -> str:
    """Return a sentence about a key that is too long for this system."""
    what = "The key of an object or index entry" if database >= MODELS_BASE else "The key"
    return (
        f"{what} {key[:40].decode(errors='replace')!r}... has {len(key):,} bytes, and the limit of a store on {SYSTEM} is "
        f"{STORED_KEY_BYTES_MAX} ({KEY_BYTES_MAX:,} on Linux)."
    )


def _remedy(database: int) -> str:
    what = "the values of key fields and indexed fields" if database >= MODELS_BASE else "the key"
    return f"Shorten {what}, or use a node on Linux."
