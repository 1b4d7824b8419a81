"""``CacheMethods``: the base class of the cache's groups of methods, which declares what they may use of each other."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any

from django_keyspace.backend.alias_state import AliasState
from django_keyspace.backend.arguments.keys import KeyMethods
from django_keyspace.backend.arguments.timeouts import Timeout
from django_keyspace.backend.methods.member_keys import warn_of_member_keys
from django_keyspace.backend.values.codec import Unreadable
from django_keyspace.backend.values.unreadable import refuse_if_durable
from django_keyspace.operations import Expire, Value
from django_keyspace.operations.status_codes import Status
from django_keyspace.operations.steps import Steppable, Steps


class CacheMethods(KeyMethods, Steppable):
    """A part of ``KeyspaceCache``, which sets these attributes. The declared methods exist only on the whole class."""

    _alias_state: AliasState
    _database: int
    _encode: Callable[[Any], Value]
    _decode: Callable[..., Any]
    _set_last_status: Callable[[Status], object]

    if TYPE_CHECKING:
        # From cache.py.
        def _expire(self, timeout: Timeout) -> Expire: ...
        def _deadline(self, moment: datetime | float) -> Expire: ...
        def _value(self, key: object, record: bytes | None, default: Any, stored_key: bytes = ...) -> Any: ...
        def _is_present(self, record: bytes | None) -> bool: ...
        def _get(self, key: Any, default: Any = ..., version: Any = ...) -> Steps[Any]: ...
        def _set(
            self, key: Any, value: Any, timeout: Timeout = ..., version: Any = ..., *, xx: bool = ...
        ) -> Steps[bool]: ...
        def _set_many(
            self, data: Mapping[Any, Any], timeout: Timeout = ..., version: Any = ...
        ) -> Steps[list[Any]]: ...
        def _status(self) -> Steps[dict[str, Any]]: ...

        # From keyspace.py.
        def _list_keys(self, prefix: str = ..., *, count: int = ..., version: Any = ...) -> Steps[list[str]]: ...
        def _prune(self, prefix: str, version: Any = ...) -> Steps[int]: ...

        # From kyoto.py.
        def _cas(self, key: Any, old: Any, new: Any, timeout: Timeout = ..., version: Any = ...) -> Steps[bool]: ...

    def _note_unusual_keys(self, keys: list[Any]) -> None:
        config = self._alias_state.config
        if not config.evictable:  # a cache only misses the value once
            warn_of_member_keys(keys, config, str(self.key_prefix))

    def _decode_rows(
        self, rows: list[tuple[bytes, bytes]], to_user_key: Callable[[bytes], str]
    ) -> Iterator[tuple[str, Any]]:
        """Yield the user's key and the value for each ``(stored key, record)`` of a listing that does not count as missing."""
        for key, record in rows:
            try:
                value = self._decode(record)
            except Unreadable:
                refuse_if_durable(to_user_key(key), record)
                continue
            yield to_user_key(key), value

    def _delete_matching(
        self, prefix: bytes, matches: Callable[[bytes], bool] | None, atomic: bool | None = None
    ) -> Steps[int]:
        """Delete the stored keys that have a prefix and pass ``matches``, if it is given. Returns their number.

        ``atomic`` is as for ``prune``. After an outage, ``matches`` runs later in another thread.
        """
        deleted: int = yield "delete_range", self._database, prefix, matches, atomic
        return deleted
