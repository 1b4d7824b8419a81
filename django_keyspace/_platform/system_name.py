"""The name of the operating system, for reports."""

from __future__ import annotations

import platform


def system_name() -> str:
    """Return a name such as ``Linux``."""
    return platform.system()
