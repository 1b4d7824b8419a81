"""Describes how a call ends, so that a test can compare a fast path with the general one."""

from collections.abc import Callable
from typing import Any


def outcome(function: Callable[..., object], /, *arguments: Any, **keywords: Any) -> str:
    """Return the result or the error of a call as text. Unlike ``==``, that tells 1 from 1.0 and from True."""
    try:
        return f"returns {function(*arguments, **keywords)!r}"
    except Exception as error:
        return f"raises {type(error).__name__}: {error}"
