"""Lets a test run replace the site's stores with temporary ones. ``testing/sandbox.py`` chooses the replacements."""

from typing import Any
from weakref import WeakValueDictionary

sandboxes: list[Any] = []
"""The active sandboxes, innermost last. Empty unless tests are running."""
live_caches: WeakValueDictionary[int, Any] = WeakValueDictionary()
"""The cache objects of this process, by ``id``. A test run moves those that were created before it began."""


def redirected[Config](config: Config) -> Config:
    """Return the configuration that this process has to use instead of the one in the settings."""
    return sandboxes[-1].redirect(config) if sandboxes else config


def is_temporary(location: str) -> bool:
    """Return True if a store stands in for one of the site's during tests."""
    return any(sandbox.owns(location) for sandbox in list(sandboxes))
