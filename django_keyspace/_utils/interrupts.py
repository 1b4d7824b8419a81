"""Tells an interrupt from the failure of a call.

Celery and RQ end a task by raising an ``Exception`` from a signal handler, at any line. A clause that catches broadly must not
take it for a damaged value or a broken connection.
"""

from collections.abc import Callable
from inspect import CO_VARARGS
from itertools import pairwise
from traceback import walk_tb
from types import FrameType


def reraise_interrupt(error: BaseException, repeat: Callable[[], object] | None = None) -> None:
    """Raise ``error`` again if it is an interrupt. Return if it is a real failure of the call that raised it.

    Call this first in an ``except`` clause that would otherwise handle the exception as a failure.

    Arguments:
        repeat: makes the call again, and must have no side effects. An exception that another thread injects leaves no
            trace in the traceback, so only this reveals it: a real failure recurs, and an interrupt does not.
    """
    if is_from_signal_handler(error):
        raise error
    if repeat is None:
        return
    second_error = _exception_from(repeat)
    if type(second_error) is type(error):
        return  # a real failure
    if second_error is not None:
        # The call has failed in two ways. The one that does not recur was the interrupt.
        third_error = _exception_from(repeat)
        if type(third_error) is type(error):
            raise second_error
    raise error


def is_from_signal_handler(error: BaseException) -> bool:
    """Return whether a signal handler raised an exception. Python passes a handler the frame that it has interrupted."""
    frames = (frame for frame, _ in walk_tb(error.__traceback__))
    return any(_has_argument(callee, caller) for caller, callee in pairwise(frames))


def _has_argument(frame: FrameType, value: object) -> bool:
    """Return whether an object is among the positional arguments of a frame's function, including ``*args``."""
    code = frame.f_code
    local_variables = frame.f_locals
    arguments = [local_variables.get(name) for name in code.co_varnames[: code.co_argcount]]
    if code.co_flags & CO_VARARGS:
        varargs = local_variables.get(code.co_varnames[code.co_argcount + code.co_kwonlyargcount])
        arguments += varargs if type(varargs) is tuple else ()
    return any(argument is value for argument in arguments)


def _exception_from(call: Callable[[], object]) -> Exception | None:
    try:
        call()
    except Exception as error:
        reraise_interrupt(error)
        return error
    return None
