"""The name of the operating system, for reports."""

import platform


def system_name() -> str:
    """Return a name such as ``Linux``."""
    return platform.system()
