"""Works around a fault of Wine 8 that would make an async test hang."""

import asyncio

_WAIT_S_MAX = 1.0


def limit_waits_of_event_loops() -> None:
    """Make each event loop look for callbacks at least once a second.

    A thread wakes a loop through a socket. On a busy machine, Wine very rarely fails to report that, and the loop then sleeps
    although a callback is ready. This also happens to ``asyncio.to_thread()``.
    """
    select = asyncio.IocpProactor.select

    def select_briefly(proactor: asyncio.IocpProactor, timeout: float | None = None) -> list[object]:
        wait_s = _WAIT_S_MAX if timeout is None else min(timeout, _WAIT_S_MAX)
        return select(proactor, wait_s)

    asyncio.IocpProactor.select = select_briefly
