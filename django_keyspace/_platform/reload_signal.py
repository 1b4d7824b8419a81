"""Holds SIGHUP back while a node has no event loop to handle it. By default, that signal would kill the process.

This module is separate from ``processes.py`` so that a starting node can use it before its slow imports.
"""

import contextlib
import signal
import sys

_is_held = False


def hold_reload() -> None:
    """Remember a SIGHUP for :func:`take_held_reload`. Blocking it would not do, since any other thread could get it."""
    if sys.platform != "win32":
        with contextlib.suppress(ValueError):  # this is not the main thread, which the node reports later
            signal.signal(signal.SIGHUP, _remember)


def take_held_reload() -> bool:
    """Return whether a SIGHUP was held back, and forget it."""
    global _is_held
    was_held = _is_held
    _is_held = False
    return was_held


def _remember(number: int, frame: object) -> None:
    global _is_held
    _is_held = True
