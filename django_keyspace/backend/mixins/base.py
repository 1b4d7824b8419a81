"""The attributes that the method mixins expect of the cache class."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any

from django_keyspace.operations.steps import Steppable, Steps

if TYPE_CHECKING:
    from django_keyspace.backend.alias import AliasState
    from django_keyspace.backend.timeouts import Timeout
    from django_keyspace.operations import Expire, Value


class Methods(Steppable):
    """Base of the mixins of :class:`~django_keyspace.backend.cache.KeyspaceCache`: its fields and helpers, declared."""

    if TYPE_CHECKING:
        version: Any
        _runtime: AliasState
        _database: int
        _encode: Callable[[Any], Value]
        _decode: Callable[..., Any]

        def _key(self, key: Any, version: Any) -> bytes: ...

        def _keys(self, keys: Iterable[Any], version: Any) -> dict[bytes, Any]: ...

        def _prefix_key(self, prefix: str, version: Any) -> bytes: ...

        def _head(self, version: Any) -> bytes: ...

        def _key_reverser(self, version: Any) -> Callable[[bytes], str]: ...

        def _expire(self, timeout: Timeout) -> Expire: ...

        def _deadline(self, moment: datetime | float) -> Expire: ...

        def _value(self, record: bytes | None, default: Any) -> Any: ...

        def _get(self, key: Any, default: Any = None, version: Any = None) -> Steps[Any]: ...

        def _set(
            self, key: Any, value: Any, timeout: Timeout = ..., version: Any = None, nx: bool = False, xx: bool = False
        ) -> Steps[bool]: ...

        def _set_many(
            self, data: Mapping[Any, Any], timeout: Timeout = ..., version: Any = None
        ) -> Steps[list[Any]]: ...

        def _status(self) -> Steps[dict[str, Any]]: ...
