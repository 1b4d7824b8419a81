"""Everything that depends on the operating system: files, locks, clocks, processes and limits.

Linux gets the names of ``posix.py`` and ``linux.py``, macOS those of ``posix.py`` and ``macos.py``, and Windows those of
``windows.py``. Each system has the same names; ``posix.py`` and ``linux.py`` document them. The choice is made at import, and
names on the hot path are the system calls themselves.
"""

# ruff: noqa: F403
import sys

if sys.platform == "win32":
    from django_keyspace._platform.windows import *
else:
    try:
        from django_keyspace._platform.posix import *
    except ModuleNotFoundError as error:
        raise ImportError(
            f"django-keyspace runs on Linux, macOS and Windows. This Python lacks the standard module {error.name}."
        ) from error
    if sys.platform == "darwin":
        from django_keyspace._platform.macos import *
    else:
        from django_keyspace._platform.linux import *
