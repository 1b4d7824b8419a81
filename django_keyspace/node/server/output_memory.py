"""A shared memory limit for replies that clients have not read yet."""

from __future__ import annotations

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
        self._waiting: dict[asyncio.Transport, tuple[float, int]] = {}

    def wait(self, transport: asyncio.Transport | None) -> None:
        """Start tracking a connection whose output is backing up."""
        if transport is not None:
            self._waiting[transport] = self._now_s(), transport.get_write_buffer_size()

    def end(self, transport: asyncio.Transport | None) -> None:
        """Stop tracking a connection."""
        if transport is not None:
            self._waiting.pop(transport, None)

    def require_room(self, size_bytes: int) -> None:
        """Raise :class:`Overloaded` if a large reply does not fit the budget."""
        if not self._waiting or self._held_bytes() + size_bytes <= BYTES_MAX:
            return
        now_s = self._now_s()
        for transport, (since_s, before_bytes) in list(self._waiting.items()):
            held_bytes = transport.get_write_buffer_size()
            if held_bytes < before_bytes:
                self._waiting[transport] = now_s, held_bytes
            elif now_s - since_s >= STALLED_S:
                del self._waiting[transport]
                transport.abort()
        held_bytes = self._held_bytes()
        if held_bytes and held_bytes + size_bytes > BYTES_MAX:
            raise Overloaded(
                f"No memory for a reply of {size_bytes:,} bytes: other clients have not read {held_bytes:,} bytes of "
                "theirs. Nothing was changed. Try again in a few seconds."
            )

    def large_answer(self, request_id: int, status: str, result: Any) -> list[bytes]:
        """Encode a reply with a large value in parts, so that the value is not copied.

        Arguments:
            result: a read's result: a value, or a tuple that starts with one. Anything but a large value yields an
                empty list.
        Raises:
            Overloaded: see :meth:`require_room`.
        """
        value = result[0] if type(result) is tuple and result else result
        if type(value) is not bytes or len(value) < LONG_BYTES:
            return []
        parts = packed_parts((request_id, status, result))
        size_bytes = sum(map(len, parts))
        self.require_room(size_bytes)
        return [size_bytes.to_bytes(HEADER_BYTES, "big"), *parts]

    def _held_bytes(self) -> int:
        return sum(transport.get_write_buffer_size() for transport in self._waiting)
