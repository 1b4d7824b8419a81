"""Methods beyond Django's ``BaseCache`` for single keys and for groups of operations.

Keys are the user's throughout: prefix and version are added and taken off. Listings are in ``backend/mixins/scans.py``,
searches in ``backend/mixins/key_search.py``, Kyoto Tycoon's calls in ``backend/mixins/bulk_commands.py``, other names
in the table at the end of ``backend/cache.py``.
"""

from __future__ import annotations

import math
from datetime import datetime
from typing import Any, Final

from django.core.cache.backends.base import DEFAULT_TIMEOUT

from django_keyspace._utils.quoting import shown
from django_keyspace.backend.batch import Atomic, Batch
from django_keyspace.backend.mixins.base import Methods
from django_keyspace.backend.timeouts import Timeout
from django_keyspace.backend.twins import twins
from django_keyspace.exceptions import InvalidArgument, WrongType
from django_keyspace.operations.steps import Steps
from django_keyspace.store.record import revision_of

_MISSING: Final = object()


class ExtraMethods(Methods):
    """Mixed into :class:`~django_keyspace.backend.cache.KeyspaceCache`, which has the fields and the engine."""

    # ------------------------------------------------------------------------------------------- deadlines

    def _ttl(self, key: Any, version: Any = None) -> Steps[float | None]:
        """Return the seconds until a key expires: None if it never does, 0 if it is missing."""
        left_ms = yield "ttl", self._database, self._key(key, version)
        return 0 if left_ms is None else None if left_ms < 0 else left_ms / 1000

    ttl, attl = twins(_ttl)

    def _pttl(self, key: Any, version: Any = None) -> Steps[int | None]:
        """Like :meth:`ttl`, in milliseconds."""
        left_ms = yield "ttl", self._database, self._key(key, version)
        return 0 if left_ms is None else None if left_ms < 0 else left_ms

    pttl, apttl = twins(_pttl)

    def _expire_key(self, key: Any, timeout: Timeout, version: Any = None) -> Steps[bool]:
        """Set a key's timeout, like ``touch`` without a default. Returns True if the key exists."""
        return (yield "touch", self._database, self._key(key, version), self._expire(timeout))

    expire, aexpire = twins(_expire_key)

    def _expire_at(self, key: Any, when: datetime | float, version: Any = None) -> Steps[bool]:
        """Let a key expire at a datetime or a Unix time. Returns True if the key exists."""
        return (yield "touch", self._database, self._key(key, version), self._deadline(when))

    expire_at, aexpire_at = twins(_expire_at)

    def _persist(self, key: Any, version: Any = None) -> Steps[bool]:
        """Remove a key's timeout. Returns True if the key exists."""
        return (yield "touch", self._database, self._key(key, version), self._expire(None))

    persist, apersist = twins(_persist)

    def _set_expiry(self, key: Any, timeout: Timeout, version: Any = None) -> Steps[bool]:
        """Set an expiry on the key itself, for present and future values. Returns True.

        It stays when the value is overwritten, deleted or renamed, until :meth:`remove_expiry`. If the value has a timeout
        too, the earlier one counts. Source: Keyspace's set_expiry.
        """
        expiry = self._expire(timeout)
        if expiry is None:
            raise InvalidArgument("set_expiry() needs a timeout, not None. Nothing was changed. Use remove_expiry().")
        return (yield "set_expiry", self._database, self._key(key, version), expiry)

    set_expiry, aset_expiry = twins(_set_expiry)

    def _remove_expiry(self, key: Any, version: Any = None) -> Steps[int]:
        """Undo :meth:`set_expiry`; the value keeps its own timeout. Returns 1 if there was an expiry, otherwise 0."""
        return (yield "remove_expiry", self._database, self._key(key, version))

    remove_expiry, aremove_expiry = twins(_remove_expiry)

    def _clear_expiries(self) -> Steps[int]:
        """Undo :meth:`set_expiry` for all keys of the database, with all prefixes and versions. Returns their number."""
        return (yield "clear_expiries", self._database)

    clear_expiries, aclear_expiries = twins(_clear_expiries)

    # ------------------------------------------------------------------------------------------- one key

    def _incr_float(
        self,
        key: Any,
        delta: float = 1.0,
        version: Any = None,
        *,
        default: float | None = None,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> Steps[float]:
        """Add to a float or an integer, atomically; its timeout stays as it is. See ``incr`` for the arguments."""
        flags = self._runtime.codec.flags
        delta, default = _float("delta", delta), None if default is None else _float("default", default)
        return (
            yield "incr_float", self._database, self._key(key, version), delta, default, self._expire(timeout), flags
        )

    incr_float, aincr_float = twins(_incr_float)

    def _append(
        self, key: Any, value: str | bytes, timeout: Timeout = DEFAULT_TIMEOUT, version: Any = None
    ) -> Steps[int]:
        """Append text to text or bytes to bytes, atomically; the timeout stays as it is.

        A missing key is created with ``timeout``.

        Returns:
            The new length in bytes.
        Raises:
            WrongType: the value under the key is something else.
        """
        if type(value) not in (str, bytes):
            raise WrongType(f"Only str and bytes can be appended, not {type(value).__name__}. Nothing was changed.")
        encoded = self._runtime.codec.encode_uncompressed(value)
        return (yield "append", self._database, self._key(key, version), encoded, self._expire(timeout))

    append, aappend = twins(_append)

    def _get_with_revision(self, key: Any, default: Any = None, version: Any = None) -> Steps[tuple[Any, int]]:
        """Return ``(value, revision)``. The revision changes with each write, and is 0 for a missing key."""
        record = yield "get", self._database, self._key(key, version)
        value = self._value(record, _MISSING)
        return (default, 0) if value is _MISSING else (value, revision_of(record)[0])

    get_with_revision, aget_with_revision = twins(_get_with_revision)

    def _cas(
        self,
        key: Any,
        old: Any,
        new: Any,
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: Any = None,
        *,
        revision: int | None = None,
    ) -> Steps[bool]:
        """Compare and swap, atomically.

        Arguments:
            old: the expected value; None if the key must be missing.
            new: the value to store; None deletes the key.
            revision: the expected revision, from ``get_with_revision``. It replaces ``old``.
        Returns:
            True if it was swapped.
        """
        full, expire = self._key(key, version), self._expire(timeout)
        value = None if new is None else self._encode(new)
        if revision is not None:
            condition: tuple[Any, ...] = ("revision", full, revision) if revision else ("absent", full)
        elif old is None:
            condition = ("absent", full)
        else:
            content = self._runtime.codec.content(self._encode(old))
            condition = ("equal", full, old) if content is None else ("value", full, *content)
        return bool((yield "cas", self._database, condition, value, expire)[0])

    cas, acas = twins(_cas)

    def _test_and_set(
        self, key: Any, test: Any, value: Any, timeout: Timeout = DEFAULT_TIMEOUT, version: Any = None
    ) -> Steps[Any]:
        """Like :meth:`cas`, but return the new value if it was stored, otherwise None."""
        return value if (yield from self._cas(key, test, value, timeout, version)) else None

    test_and_set, atest_and_set = twins(_test_and_set)

    def _rename(self, key: Any, new_key: Any, version: Any = None) -> Steps[bool]:
        """Move a value with its timeout to another key, and replace the value there. Returns False if the key is missing."""
        return (yield "rename", self._database, self._key(key, version), self._key(new_key, version))

    rename, arename = twins(_rename)

    def _remove(self, key: Any, default: Any = None, version: Any = None) -> Steps[Any]:
        """Atomically delete a key and return its value, or ``default``."""
        return self._value((yield "remove", self._database, self._key(key, version)), default)

    remove, aremove = twins(_remove)

    def _length(self, key: Any, version: Any = None) -> Steps[int | None]:
        """Return the size of an encoded value in bytes, or None. Automatic compression does not change it."""
        record = yield "get", self._database, self._key(key, version)
        return None if self._runtime.codec.counts_as_missing(record) else self._runtime.codec.length(record)

    length, alength = twins(_length)

    # ------------------------------------------------------------------------------------------- several operations

    def batch(self) -> Batch:
        """Collect calls and send them together, each with its own status: see :class:`~django_keyspace.backend.batch.Batch`."""
        return Batch(self)

    def atomic(self) -> Atomic:
        """Collect calls and apply all or none of them: see :class:`~django_keyspace.backend.batch.Atomic`."""
        return Atomic(self)

    # ------------------------------------------------------------------------------------------- figures

    def _status(self) -> Steps[dict[str, Any]]:
        """Return the store's statistics, and this process's ``counters``, ``outages`` and ``replica``."""
        figures = yield ("status",)
        replica = self._runtime.replica
        return {
            **figures,
            "database": self._database,
            "counters": self._runtime.counters.as_dict(),
            "outages": dict(self._runtime.outages.counts),
            **({} if replica is None else {"replica": replica.figures()}),
        }

    status, astatus = twins(_status)

    def _members(self) -> Steps[dict[str, Any]]:
        """Return ``cluster`` (its id), ``leader`` (a name) and ``nodes``, each with name, address and role.

        For a single node, ``cluster`` is None. For a folder, ``nodes`` is empty too.
        """
        return (yield ("members",))

    members, amembers = twins(_members)

    def _size(self) -> Steps[int]:
        """Return the size of the store's data in bytes, for all databases together."""
        return int((yield ("status",))["used_bytes"])

    size, asize = twins(_size)


def _float(name: str, number: Any) -> float:
    if isinstance(number, bool) or not isinstance(number, int | float):
        raise InvalidArgument(f"{name} must be a number, not {shown(number, 80)}. Nothing was changed.")
    try:
        result = float(number)
    except OverflowError:
        result = math.inf
    if not math.isfinite(result):
        raise InvalidArgument(f"{name} must be finite, not {shown(number, 80)}. Nothing was changed.")
    return result
