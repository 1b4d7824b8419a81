"""Makes the results and errors of two backends comparable."""

import inspect

import redis
from redis.exceptions import DataError, LockError, LockNotOwnedError

ERRORS = (LockNotOwnedError, LockError, DataError, redis.ConnectionError, TypeError, ValueError)


async def collected(keys):
    return [key async for key in keys]


def outcome(target, name, args=(), kwargs=None, runner=None):
    try:
        result = getattr(target, f"a{name}" if runner else name)(*args, **kwargs or {})
        if inspect.isasyncgen(result):
            result = collected(result)
        if runner:
            result = runner.run(result)
        return sorted(result) if name.endswith("keys") and result is not None else result
    except ERRORS as error:
        return next(kind for kind in ERRORS if isinstance(error, kind))
