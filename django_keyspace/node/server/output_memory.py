"""A shared memory limit for replies that clients have not read yet."""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from django_keyspace.exceptions import Overloaded
from django_keyspace.protocol.arriving import LONG_BYTES
from django_keyspace.protocol.frames import HEADER_BYTES
from django_keyspace.protocol.large_frames import packed_parts

BYTES_MAX: Final = 256 * 1024 * 1024
OUTPUT_BYTES_HIGH: Final = 1024 * 1024
"""While a client has more unread output than this, the node neither reads nor serves its requests."""
STALLED_S: Final = 5.0
"""When memory is short, a client that has read nothing for this long is disconnected."""


class OutputBudget:
    """Tracks the unread output of all connections.

    Arguments:
        now_s: the clock of the event loop.
    """

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        # For each transport: when its client last made progress, and how many bytes were unread then.
        self._progress_by_transport: dict[asyncio.Transport, tuple[float, int]] = {}

    def track(self, transport: asyncio.Transport | None) -> None:
        """Start tracking a connection whose output is backing up."""
        if transport is not None:
            self._progress_by_transport[transport] = self._now_s(), transport.get_write_buffer_size()

    def untrack(self, transport: asyncio.Transport | None) -> None:
        """Stop tracking a connection."""
        if transport is not None:
            self._progress_by_transport.pop(transport, None)

    def require_room(self, size_bytes: int) -> None:
        """Raise :class:`Overloaded` if a large reply does not fit the budget.

        To make room, it first disconnects the clients that have read nothing for :data:`STALLED_S`. If no other
        output is unread, a reply of any size is allowed.
        """
        if not self._progress_by_transport or self._total_unread_bytes() + size_bytes <= BYTES_MAX:
            return
        now_s = self._now_s()
        for transport, (last_read_s, earlier_unread_bytes) in list(self._progress_by_transport.items()):
            unread_bytes = transport.get_write_buffer_size()
            if unread_bytes < earlier_unread_bytes:
                self._progress_by_transport[transport] = now_s, unread_bytes
            elif now_s - last_read_s >= STALLED_S:
                del self._progress_by_transport[transport]
                transport.abort()
        unread_bytes = self._total_unread_bytes()
        if unread_bytes and unread_bytes + size_bytes > BYTES_MAX:
            raise Overloaded(
                f"No memory for a reply of {size_bytes:,} bytes: other clients have not read {unread_bytes:,} bytes of "
                "theirs. Nothing was changed. Try again in a few seconds."
            )

    def encode_large_reply(self, request_id: int, status: str, result: Any, *more_fields: Any) -> list[bytes]:
        """Encode a reply with a large value in parts, so that the value is not copied.

        Arguments:
            result: a read's result: a value, or a tuple that starts with one.
        Returns:
            The frame's header, followed by the parts of its body. An empty list if there is no large value.
        Raises:
            Overloaded: see :meth:`require_room`.
        """
        value = result[0] if type(result) is tuple and result else result
        if type(value) is not bytes or len(value) < LONG_BYTES:
            return []
        parts = packed_parts((request_id, status, result, *more_fields))
        size_bytes = sum(map(len, parts))
        self.require_room(size_bytes)
        return [size_bytes.to_bytes(HEADER_BYTES, "big"), *parts]

    def _total_unread_bytes(self) -> int:
        return sum(transport.get_write_buffer_size() for transport in self._progress_by_transport)
