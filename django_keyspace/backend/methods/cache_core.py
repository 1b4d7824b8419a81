"""The part of the cache that its locks, batches, single flights and tags may use."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from django_keyspace.backend.alias_state import AliasState
    from django_keyspace.backend.writes.planner import Planner
    from django_keyspace.operations import Call, Value
    from django_keyspace.operations.status_codes import Status
    from django_keyspace.operations.steps import Steps


class CacheCore(Protocol):
    """Implemented by ``KeyspaceCache``. The names have underscores because they are not part of its API for sites."""

    key_prefix: str

    @property
    def _alias_state(self) -> AliasState:
        """The configuration, codec and counters of the alias."""

    @property
    def _database(self) -> int:
        """The number of the alias's database."""

    @property
    def _encode(self) -> Callable[[Any], Value]:
        """Converts a value to its stored form."""

    @property
    def _decode(self) -> Callable[[bytes, bytes], Any]:
        """Converts a record and its stored key to a value."""

    @property
    def _set_last_status(self) -> Callable[[Status], object]:
        """Sets ``last_status``."""

    @property
    def _send_operation(self) -> Callable[..., Any]:
        """Sends an operation as it is. An outage raises, whatever ``on_error`` says."""

    @property
    def _asend_operation(self) -> Callable[..., Awaitable[Any]]:
        """Async version of :attr:`_send_operation`."""

    def _send_step(self, call: Call) -> Any:
        """Like :attr:`_send_operation`, for a call as one tuple."""

    def _key(self, key: Any, version: Any) -> bytes:
        """Return the stored key."""

    def _planner(self) -> Planner:
        """Return what expands writes for tags, ``MAX_ENTRIES`` and unreadable records."""

    def _run[R](self, steps: Steps[R]) -> R:
        """Run steps, each of whose operations goes to :meth:`_execute`."""

    async def _arun[R](self, steps: Steps[R]) -> R:
        """Async version of :meth:`_run`."""

    def _execute(self, call: Call) -> Any:
        """Plan and send an operation. With ``on_error="miss"``, an outage is a miss."""

    async def _aexecute(self, call: Call) -> Any:
        """Async version of :meth:`_execute`."""
