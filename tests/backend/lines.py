"""Runs a callback at each line of a function, as signal handlers and the garbage collector can."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any

import django_keyspace

PACKAGE = str(Path(django_keyspace.__file__).parent)


class Interrupted(KeyboardInterrupt):
    """What a signal handler raises. An event loop lets nothing but a KeyboardInterrupt through."""


def interrupt() -> None:
    raise Interrupted


class _Line:
    """Counts the lines of the package that a thread runs, and runs a callback at one of them."""

    def __init__(self, number: int, act: Callable[[], object]) -> None:
        self.left = number
        self._act = act
        self._before = sys.gettrace()  # the coverage tracer, if any

    def __call__(self, frame: FrameType, event: str, argument: Any) -> Any:
        if not frame.f_code.co_filename.startswith(PACKAGE):
            return None
        if event == "line":
            self.left -= 1
            if self.left == 0:
                sys.settrace(self._before)
                self._act()
        return self


@contextmanager
def at_line(number: int, act: Callable[[], object]) -> Iterator[_Line]:
    """Let ``act`` be called at a line of the block, counted from 1; ``left`` of the result is above 0 if there are fewer."""
    line, before = _Line(number, act), sys.gettrace()
    sys.settrace(line)
    try:
        yield line
    finally:
        sys.settrace(before)
