"""Tells ``enqueue()`` whether a running task calls it.

Such a call may wait out an outage and use the reserve. An error would fail the task halfway, and lose its successor.
"""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

from django_keyspace.exceptions import KeyspaceError

outage_handler: Final[ContextVar[Callable[[KeyspaceError], None] | None]] = ContextVar(
    "django_keyspace_outage_handler", default=None
)
"""The ``wait_out()`` of the runner whose task is running in this context, or None outside a task."""
