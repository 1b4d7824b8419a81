"""Makes a synchronous and an asynchronous method from one generator.

::

    def _touch(self, key, timeout=DEFAULT_TIMEOUT, version=None):
        return (yield from ops.touch(self._database, self._key(key, version), self._expire(timeout)))

    touch, atouch = twins(_touch)

The sync method carries the operations out in the calling thread, the async one on the running loop. See ``operations/steps.py``.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, TypeVar

from asgiref.sync import sync_to_async
from django.core.exceptions import SynchronousOnlyOperation

from django_keyspace.exceptions import CannotSerialize
from django_keyspace.operations.steps import Steppable, Steps

P = ParamSpec("P")
R = TypeVar("R")
Self_ = TypeVar("Self_", bound="Steppable")


def twins(
    steps: Callable[Concatenate[Self_, P], Steps[R]], name: str = ""
) -> tuple[Callable[Concatenate[Self_, P], R], Callable[Concatenate[Self_, P], Coroutine[Any, Any, R]]]:
    """The sync and the async method of some steps.

    Arguments:
        steps: a method that is a generator of operations; its name begins with an underscore.
        name: of the sync method, if its steps in a batch are others: those are named ``_name``.
    Returns:
        ``(method, amethod)`` with the names, arguments and docstring of ``steps``.
    """

    @functools.wraps(steps)
    def method(self: Self_, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return self._run(steps(self, *args, **kwargs))

    @functools.wraps(steps)
    async def amethod(self: Self_, /, *args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return await self._arun(steps(self, *args, **kwargs))
        except CannotSerialize as error:
            if not isinstance(error.__cause__, SynchronousOnlyOperation):
                raise
        # The value asks the database while it is pickled (a lazy queryset), which a loop's thread must not do. Values are
        # encoded before the first operation, so nothing was done yet: run that part again, in a thread.
        again = steps(self, *args, **kwargs)
        return await self._arun_from(await sync_to_async(next)(again), again)

    signature = inspect.signature(steps)
    answer = str(signature.return_annotation).removeprefix("Steps[").removesuffix("]")
    both: tuple[Any, ...] = (method, amethod)
    for twin in both:  # what help() shows: the answer, not the steps to it
        twin.__signature__ = signature.replace(return_annotation=answer)
    name = name or steps.__name__.removeprefix("_")
    method.__name__, amethod.__name__ = name, f"a{name}"
    owner = steps.__qualname__.rpartition(".")[0]
    method.__qualname__, amethod.__qualname__ = f"{owner}.{name}", f"{owner}.a{name}"
    return method, amethod
