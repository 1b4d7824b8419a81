"""Celery's results in a folder, on a node or on a cluster. See docs/howto/celery.md.

Results and groups have Celery's usual keys and encoding. In format 1 of chords, ``chord-unlock-GROUP`` is a hash with the chord's
size and a field for each finished task. A plain counter would count a redelivered task twice, and end the chord too early.
"""

from __future__ import annotations

import copy
from contextvars import ContextVar
from typing import Any, Final

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.aliases import keyspace_cache
from django_keyspace.celery_writes import RECOVERABLE, guarded

try:
    from celery.backends.base import KeyValueStoreBackend
    from kombu.utils.encoding import bytes_to_str
except ImportError as error:
    raise ImportError("The result backend needs Celery. Install it: pip install 'django-keyspace[celery]'") from error

__all__ = ["Backend"]

_SIZE: Final = ""
"""The field with a chord's size. No task has an empty id."""
_ending_group: Final[ContextVar[str | None]] = ContextVar("django_keyspace_ending_group", default=None)


class Backend(KeyValueStoreBackend):
    """Stores Celery's results in the alias that ``CELERY_CACHE_BACKEND`` names, or else in ``default``.

    Raises:
        ConfigurationError: at the first use, if the alias is unknown or has another backend.
    """

    key_t = staticmethod(bytes_to_str)
    implements_incr = True
    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True

    @property
    def _alias(self) -> str:
        return self.app.conf.cache_backend or "default"

    @property
    def _store(self) -> KeyspaceCache:
        return keyspace_cache(self._alias)

    @property
    def client(self) -> Backend:
        """Celery 5.3 ends a chord with ``client.delete``."""
        return self

    def as_uri(self, include_password: bool = False) -> str:
        return f"cache://{self._alias}"

    def exception_safe_to_retry(self, exc: BaseException) -> bool:
        return isinstance(exc, RECOVERABLE)

    def decode(self, payload: Any) -> Any:
        # django-celery-results stores dicts under the same keys.
        return payload if isinstance(payload, dict) else super().decode(payload)

    def get(self, key: str) -> Any:
        return self._store.get(key)

    def mget(self, keys: list[str]) -> dict[str, Any]:
        return self._store.get_many(keys)

    def set(self, key: str, value: str | bytes) -> None:
        guarded(self._alias, lambda: self._store.set(key, value, self.expires or None))

    def delete(self, key: str) -> None:
        guarded(self._alias, lambda: self._store.delete(key))

    def wait_for(self, *args: Any, **kwargs: Any) -> Any:
        """Wait for a result. As with Redis, a chord raises the exception of its failed task, however soon that fails."""
        meta = super().wait_for(*args, **kwargs)
        if meta["status"] == "FAILURE" and (check_parents := kwargs.get("on_interval")):
            check_parents()
        return meta

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        """Record how many tasks a chord waits for. Celery calls this before it sends the last one."""
        guarded(self._alias, lambda: self._record(group_id, _SIZE, chord_size))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **kwargs: Any) -> None:
        """Record a finished task. After the last one, let Celery collect the results and send the callback."""
        if request.group and request.id and guarded(self._alias, lambda: self._record(request.group, request.id, 1)):
            last = copy.copy(request)
            last.chord = {**request.chord, "chord_size": 1}
            token = _ending_group.set(request.group)
            try:
                super().on_chord_part_return(last, state, result, **kwargs)
            finally:
                _ending_group.reset(token)

    def delete_group(self, group_id: str) -> None:
        """Delete a saved group. As with Redis, the end of a chord does not, since a progress bar may still read it."""
        if group_id != _ending_group.get():
            super().delete_group(group_id)

    def incr(self, key: str) -> int:
        """Return the count for the base class, which sees only the last task of a chord."""
        return 1

    def _record(self, group_id: str, field: str, value: int) -> bool:
        """Set a field of a chord's hash, and return whether its callback is due."""
        key, group = self.get_key_for_chord(group_id), self.get_key_for_group(group_id)
        results = [] if field == _SIZE else [self.get_key_for_task(field)]
        expires = getattr(self, "_chord_result_expires", self.expires)  # older releases lack result_chord_expires
        with self._store.atomic() as block:
            block.hset(key, field, value)
            for needed in (key, group, *results):
                block.touch(needed, expires or None)
            size, fields = block.hget(key, _SIZE), block.hlen(key)
        return bool(size.result == fields.result - 1)  # Celery deletes the hash once it has sent the callback
