"""Makes a call from a thread and on each kind of event loop."""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from django_keyspace.client.remote import RemoteEngine

LOOPS: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {"asyncio": asyncio.new_event_loop}
with contextlib.suppress(ImportError):
    import uvloop

    LOOPS["uvloop"] = uvloop.new_event_loop


def blocking(engine: RemoteEngine, *call: Any) -> Any:
    return engine.execute(*call)


def on_a_loop(engine: RemoteEngine, *call: Any, loop: str = "asyncio") -> Any:
    with asyncio.Runner(loop_factory=LOOPS[loop]) as runner:
        return runner.run(engine.aexecute(*call))


every_way = pytest.mark.parametrize(
    "do", [blocking, *(partial(on_a_loop, loop=loop) for loop in LOOPS)], ids=["blocking", *LOOPS]
)
