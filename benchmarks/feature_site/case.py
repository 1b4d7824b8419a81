"""What a row of the table is made of."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

Step = Callable[[Any], object]
"""A function of the :class:`~benchmarks.feature_site.process.Site` that runs the case."""

REDIS = ("redis",)
CACHES = ("redis", "vcache", "memcached")
SQL = ("postgresql", "sqlite")
AWAITS_PER_RUN = 20


@dataclass(frozen=True)
class Case:
    """One row of the table.

    Attributes:
        run: what is timed.
        peers: the other backends that can run it. The first one decides the row's place in the table.
        setup: runs once, before all turns.
        before: runs before each ``run``, and is not timed. A turn then has only one ``run``.
        calls: the number of calls that one ``run`` makes, by which its time is divided.
        is_compared: whether the first ``run`` must return the same on all sites.
    """

    title: str
    run: Step
    peers: tuple[str, ...]
    setup: Step | None = None
    before: Step | None = None
    calls: int = 1
    is_compared: bool = True


def write(title: str, run: Step, peers: tuple[str, ...], **options: Any) -> Case:
    """Return a case whose result is not compared, since it depends on the backend or on the number of earlier writes."""
    return Case(title, run, peers, is_compared=False, **options)


def awaited(title: str, call: Callable[[Any], Awaitable[object]], peers: tuple[str, ...], **options: Any) -> Case:
    """Return a case that awaits a call. One task awaits several in turn, so that starting the task hardly counts."""

    async def await_all(site: Any) -> object:
        results = [await call(site) for _ in range(AWAITS_PER_RUN)]
        return results[0]

    return Case(
        title, lambda site: site.loop.run_until_complete(await_all(site)), peers, calls=AWAITS_PER_RUN, **options
    )
