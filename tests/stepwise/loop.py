"""An asyncio event loop in virtual time, so that the package's coroutines and protocols run on a :class:`World`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import TYPE_CHECKING, Any

from tests.sim.process import TURN_US
from tests.sim.world import Event, Life, World

if TYPE_CHECKING:
    from tests.stepwise.hosts import Host


class Loop(Life, asyncio.AbstractEventLoop):
    """The event loop of one process. An exception in a callback or a task ends the test."""

    def __init__(self, world: World, host: Host) -> None:
        super().__init__(host.name, on_power_cut=lambda: None)  # the host has cut the power itself
        self.host = host
        self._world = world
        self._tasks: list[asyncio.Task[Any]] = []

    def time(self) -> float:
        return self._world.now_us / 1e6

    def get_debug(self) -> bool:
        return False

    def call_soon(self, callback: Callable[..., Any], *arguments: Any, context: Context | None = None) -> Event:
        return self._world.at(TURN_US, self, callback, *arguments)

    def call_soon_threadsafe(self, callback: Callable[..., Any], *arguments: Any) -> Event:
        if self.dead:
            raise RuntimeError("Event loop is closed")
        return self.call_soon(callback, *arguments)

    def call_later(self, delay_s: float, callback: Callable[..., Any], *arguments: Any, context: Any = None) -> Event:
        return self._world.at(round(delay_s * 1e6), self, callback, *arguments)

    def call_at(self, when_s: float, callback: Callable[..., Any], *arguments: Any, context: Any = None) -> Event:
        return self.call_later(when_s - self.time(), callback, *arguments)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coroutine: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coroutine, loop=self)
        task.add_done_callback(self._finished)
        self._tasks.append(task)
        return task

    def _finished(self, task: asyncio.Task[Any]) -> None:
        self._tasks.remove(task)
        if not task.cancelled():
            task.result()

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """No-op: only the garbage collector calls this, for the tasks and futures of a process that has ended."""

    async def create_connection(self, factory: Callable[[], Any], _: str, port: int, **tls: Any) -> tuple[Any, Any]:
        return await self.host.network.connect(self, factory, port)

    async def create_server(self, factory: Callable[[], Any], **options: Any) -> Any:
        return self.host.network.listen(self, factory)

    def close(self) -> None:
        """End the coroutines now. The garbage collector would run their ``finally`` blocks in some later test."""
        self.dead = True
        asyncio._set_running_loop(self)
        try:
            for task in self._tasks:
                task.get_coro().close()
        finally:
            asyncio._set_running_loop(None)


class LoopWorld(World):
    """A world in which each event of a process finds that process's loop running."""

    def _happen(self, event: Event) -> None:
        asyncio._set_running_loop(event.life if isinstance(event.life, Loop) else None)
        try:
            super()._happen(event)
        finally:
            asyncio._set_running_loop(None)


def running_host() -> Host:
    """Return the host whose code is running."""
    return asyncio.get_running_loop().host
