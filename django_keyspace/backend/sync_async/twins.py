"""Makes a synchronous and an asynchronous method from one generator.

::

    def _persist(self, key, version=None):
        return (yield from ops.touch(self._database, self._key(key, version), self._expire(None)))

    persist, apersist = twins(_persist)

Such a generator is called *steps*: it yields operations and receives their results. The sync method runs the operations in the
calling thread, the async one on the running loop. See ``operations/steps.py``.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, Final

from asgiref.sync import sync_to_async

from django_keyspace.backend.direct_writes import refusing_writes, write_guards
from django_keyspace.backend.guarded_reads import guarding_reads
from django_keyspace.backend.sync_async.effects import needs_thread
from django_keyspace.exceptions import CannotSerialize
from django_keyspace.operations.steps import Steppable, Steps

_PUBLIC_NAMES: Final = {"expire_key": "expire"}
"""Methods whose steps are named differently, because the cache uses ``_name`` for something else."""


def twins[Owner: Steppable, **P, R](
    steps: Callable[Concatenate[Owner, P], Steps[R]], name: str = ""
) -> tuple[Callable[Concatenate[Owner, P], R], Callable[Concatenate[Owner, P], Coroutine[Any, Any, R]]]:
    """Return the sync and the async method for a steps method.

    Arguments:
        steps: a method that is a generator of operations; its name begins with an underscore.
        name: the sync method's name, if a batch uses different steps, which are named ``_name``.
    Returns:
        ``(method, amethod)`` with the names, arguments and docstring of ``steps``.
    """

    name = name or steps.__name__.removeprefix("_")
    public_name = _PUBLIC_NAMES.get(name, name)

    def guarded_steps(self: Owner, /, *args: P.args, **kwargs: P.kwargs) -> Steps[R]:
        key = args[0] if args else kwargs.get("key")
        writes_refused = refusing_writes(self, public_name, steps(self, *args, **kwargs), key)
        return guarding_reads(self, writes_refused, key)

    def method(self: Owner, /, *args: P.args, **kwargs: P.kwargs) -> R:
        make_steps = guarded_steps if write_guards() else steps
        return self._run(make_steps(self, *args, **kwargs))

    async def amethod(self: Owner, /, *args: P.args, **kwargs: P.kwargs) -> R:
        make_steps = guarded_steps if write_guards() else steps
        try:
            return await self._arun(make_steps(self, *args, **kwargs))
        except CannotSerialize as error:
            if not needs_thread(error):
                raise
        return await _encode_in_thread(self, make_steps(self, *args, **kwargs))

    describe_twins(steps, name, method, amethod)
    return method, amethod


async def arun_encoding[R](owner: Steppable, make_steps: Callable[[], Steps[R]]) -> R:
    """Run steps that encode values, on the running loop. They are made a second time if the encoding needs a thread."""
    try:
        return await owner._arun(make_steps())
    except CannotSerialize as error:
        if not needs_thread(error):
            raise
    return await _encode_in_thread(owner, make_steps())


async def _encode_in_thread[R](owner: Steppable, steps: Steps[R]) -> R:
    """Run steps in a thread up to their first operation, and the rest on the running loop.

    Pickling a value may query the database (a lazy queryset), which is not allowed on an event loop's thread. Values are
    encoded before the first operation, so an attempt that failed for this reason has sent nothing.
    """
    return await owner._arun_from(await sync_to_async(next)(steps), steps)


def named_like_method[**P, R](steps: Callable[P, R]) -> Callable[P, R]:
    """Make the ``TypeError`` for a wrong argument of ``block.touch()`` name ``touch``, though a block calls ``_touch``."""
    steps.__qualname__ = steps.__name__.removeprefix("_")
    return steps


def describe_twins(steps: Callable[..., Any], name: str, method: Any, amethod: Any) -> None:
    """Give a sync and an async method the signature and docstring of their steps, and the names ``name`` and ``a<name>``.

    ``help()`` then shows them like ordinary methods. The return type ``Steps[bool]`` becomes ``bool``.
    """
    signature = inspect.signature(steps)
    return_type = str(signature.return_annotation).removeprefix("Steps[").removesuffix("]")
    steps_function = inspect.unwrap(steps)
    class_name, _, _ = steps_function.__code__.co_qualname.rpartition(".")
    # Python names the generator in the TypeError for a wrong argument, so give it the name that the site has called.
    steps_function.__qualname__ = _PUBLIC_NAMES.get(name, name)
    for twin, twin_name in ((method, name), (amethod, f"a{name}")):
        functools.update_wrapper(twin, steps)
        twin.__name__ = twin_name
        twin.__qualname__ = f"{class_name}.{twin_name}"
        twin.__annotations__ = {**steps.__annotations__, "return": return_type}
        twin.__signature__ = signature.replace(return_annotation=return_type)
