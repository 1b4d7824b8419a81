"""Lets a test run replace the site's stores with temporary ones. ``testing/sandbox.py`` chooses the replacements."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

if TYPE_CHECKING:
    from django_keyspace.conf import Config
    from django_keyspace.testing.sandbox import Sandbox

sandboxes: list[Sandbox] = []
"""The active sandboxes, innermost last. Empty unless tests are running."""
live_caches: WeakValueDictionary[int, Any] = WeakValueDictionary()
"""The cache objects of this process, by ``id``. A test run moves those that were created before it began."""


def redirected(config: Config) -> Config:
    """Return the configuration that this process has to use instead of the one in the settings."""
    return sandboxes[-1].redirect(config) if sandboxes else config
