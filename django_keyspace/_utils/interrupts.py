"""Tells an interrupt from the failure of a call.

Celery and RQ end a task by raising an ``Exception`` from a signal handler, at any line. A clause that catches broadly must not
take it for a damaged value or a broken connection.
"""

from __future__ import annotations

from collections.abc import Callable
from inspect import CO_VARARGS
from itertools import pairwise
from traceback import walk_tb
from types import FrameType


def reraise_interrupt(error: BaseException, repeat: Callable[[], object] | None = None) -> None:
    """Raise ``error`` again if it interrupted the call that raised it. Otherwise return.

    Arguments:
        repeat: makes the call again, and must have no side effects. It reveals the interrupts that another thread injects, which
            leave no trace: a real failure recurs, and an interrupt does not.
    """
    if is_from_signal_handler(error):
        raise error
    if repeat is None:
        return
    second = _failure_of(repeat)
    if type(second) is type(error):
        return  # a real failure
    if second is not None:
        # The call has failed in two ways. The one that does not recur was the interrupt.
        third = _failure_of(repeat)
        if type(third) is type(error):
            raise second
    raise error


def is_from_signal_handler(error: BaseException) -> bool:
    """Return whether a signal handler raised an exception. Python passes a handler the frame that it has interrupted."""
    frames = (frame for frame, _ in walk_tb(error.__traceback__))
    return any(_has_argument(callee, caller) for caller, callee in pairwise(frames))


def _has_argument(frame: FrameType, wanted: object) -> bool:
    code = frame.f_code
    values = frame.f_locals
    arguments = [values.get(name) for name in code.co_varnames[: code.co_argcount]]
    if code.co_flags & CO_VARARGS:
        rest = values.get(code.co_varnames[code.co_argcount + code.co_kwonlyargcount])
        arguments += rest if type(rest) is tuple else ()
    return any(argument is wanted for argument in arguments)


def _failure_of(call: Callable[[], object]) -> Exception | None:
    try:
        call()
    except Exception as error:
        reraise_interrupt(error)
        return error
    return None
