"""An exception from a signal handler, such as a task's time limit, reaches the site instead of turning into a miss."""

import gc
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import CannotSerialize
from django_keyspace.testing import running_node

pytestmark = pytest.mark.skipif(not hasattr(signal, "setitimer"), reason="needs interval timers")


class TimeLimit(Exception):
    pass


class Fragile:
    """Runs the next of ``events`` whenever it is pickled or unpickled."""

    events: list[Any] = []

    def __getstate__(self) -> int:
        self.__setstate__(0)
        return 1

    def __setstate__(self, state: int) -> None:
        if self.events:
            self.events.pop(0)()


def raises(kind: type[Exception]) -> Any:
    def event(*arguments: object) -> None:
        raise kind

    return event


def send_signal() -> None:
    signal.raise_signal(signal.SIGUSR1)


@pytest.fixture(autouse=True)
def _handler() -> Iterator[None]:
    before = signal.signal(signal.SIGUSR1, raises(TimeLimit))
    yield
    signal.signal(signal.SIGUSR1, before)
    Fragile.events.clear()


@pytest.mark.parametrize("interrupt", [send_signal, raises(TimeLimit)], ids=["signal", "from another thread"])
def test_interrupt_is_not_mistaken_for_a_damaged_value(cache: KeyspaceCache, interrupt: Any) -> None:
    cache.set("k", Fragile())
    calls = [
        lambda: cache.get("k"),
        lambda: cache.get_many(["k"]),
        lambda: cache.has_key("k"),
        lambda: cache.add("k", "other"),
        lambda: cache.set("k", Fragile()),
        cache.list_key_values,
        lambda: cache.get_or_set("k", "other", stale_timeout=1),
    ]
    for call in calls:
        Fragile.events[:] = [interrupt]
        with pytest.raises(TimeLimit):
            call()
        assert type(cache.get("k")) is Fragile


def test_a_damaged_value_is_still_a_miss_but_hides_no_interrupt(store_folder: Path) -> None:
    cache, damaged, injected = KeyspaceCache(str(store_folder), {}), raises(AttributeError), raises(TimeLimit)
    cache.set("k", Fragile())
    Fragile.events[:] = [damaged] * 4
    assert cache.get("k") is None
    with pytest.raises(CannotSerialize):
        cache.set("k", Fragile())
    for events in ([damaged, injected, damaged], [injected, damaged, damaged], [damaged, send_signal]):
        Fragile.events[:] = events
        with pytest.raises(TimeLimit):
            cache.get("k")


def test_interrupted_work_is_not_repeated_after_a_signal() -> None:
    with pytest.raises(TimeLimit):
        try:
            send_signal()
        except TimeLimit as error:
            reraise_interrupt(error, pytest.fail)


@pytest.mark.node
@pytest.mark.parametrize("on_error", ["raise", "miss"])
def test_a_timeout_error_from_a_handler_is_no_socket_timeout(on_error: str) -> None:
    def handler(number: int, frame: object) -> None:
        raise TimeoutError("the site's own")

    with running_node() as node:
        cache = KeyspaceCache(node.location, {"OPTIONS": {"on_error": on_error, "replica": False}})
        cache.set("k", 1)
        before = signal.signal(signal.SIGVTALRM, handler)
        gc.disable()  # a collection runs the callbacks of weak references, in which Python ignores exceptions
        try:
            for _ in range(20):
                with pytest.raises(TimeoutError, match="own"):
                    signal.setitimer(signal.ITIMER_VIRTUAL, 0.002)
                    for _ in range(20_000):
                        assert cache.get("k") == 1
        finally:
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)
            signal.signal(signal.SIGVTALRM, before)
            gc.enable()
            cache.shutdown()
