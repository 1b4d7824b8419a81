"""Additions to steps (``operations/steps.py``) that models need: calls of user code, and twins that respect overrides."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, Final, ParamSpec, TypeVar

from asgiref.sync import sync_to_async

from django_keyspace.operations.steps import Steps

P = ParamSpec("P")
R = TypeVar("R")
S = TypeVar("S")

CALL: Final = "call"
"""Yielding ``(CALL, object, method, keywords)`` calls an object's method, or its async twin."""
BLOCKING: Final = "blocking"
"""Yielding ``(BLOCKING, function)`` calls a function, in a thread if the steps run on an event loop."""
ELSEWHERE: Final = "elsewhere"
"""Yielding ``(ELSEWHERE, storage, steps)`` runs steps on another storage."""


def twins(
    steps: Callable[Concatenate[S, P], Steps[R]], alters_data: bool = False
) -> tuple[Callable[Concatenate[S, P], R], Callable[Concatenate[S, P], Coroutine[Any, Any, R]]]:
    """Make the sync and the async method of a model or a query set from its generator method ``_name``.

    If a subclass overrides only the sync method, the async one calls that in a thread, as in Django.

    Arguments:
        alters_data: templates must not call the methods.
    """
    name = steps.__name__.removeprefix("_")
    signature = inspect.signature(steps)

    @functools.wraps(steps)
    def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        return self._own_storage(alias_in(args, kwargs))._run(steps(self, *args, **kwargs))

    @functools.wraps(steps)
    async def amethod(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if any(name in vars(cls) and f"a{name}" not in vars(cls) for cls in type(self).__mro__):
            return await sync_to_async(getattr(self, name))(*args, **kwargs)
        return await self._own_storage(alias_in(args, kwargs))._arun(steps(self, *args, **kwargs))

    parameters = list(signature.parameters)[1:]

    def alias_in(args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        if "using" not in parameters:
            return None
        return args[0] if args and parameters[0] == "using" else kwargs.get("using")

    result = str(signature.return_annotation).removeprefix("Steps[").removesuffix("]")
    both: dict[str, Any] = {name: method, f"a{name}": amethod}
    for twin_name, twin in both.items():
        twin.__name__, twin.__qualname__ = twin_name, f"{steps.__qualname__.rpartition('.')[0]}.{twin_name}"
        twin.__signature__ = signature.replace(return_annotation=result)
        twin.alters_data = alters_data
    return method, amethod
