"""Records the calls and replies between Django's cache backend and the cluster engine."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from django_keyspace.client.leased_engine import LeasedEngine
from django_keyspace.client.remote import RemoteEngine
from tests.sim.history import History, now_us

current: ContextVar[tuple[str, History]] = ContextVar("client and history of this thread or task")


class RecordingEngine(RemoteEngine):
    """An engine whose calls are noted in the history of the thread or task that makes them."""

    def execute(self, name: str, *arguments: Any) -> Any:
        """See :meth:`RemoteEngine.execute`."""
        note = _Note(name, arguments)
        try:
            answer = super().execute(name, *arguments)
        except BaseException as error:
            note.failed(error)
            raise
        note.answered(answer)
        return answer

    async def aexecute(self, name: str, *arguments: Any) -> Any:
        """See :meth:`RemoteEngine.aexecute`."""
        note = _Note(name, arguments)
        try:
            answer = await super().aexecute(name, *arguments)
        except BaseException as error:
            note.failed(error)
            raise
        note.answered(answer)
        return answer


class RecordingLeasedEngine(LeasedEngine):
    """Notes reads as their caller sees them. They must be linearizable, even if they come from memory.

    Attributes:
        reads_from_memory: of all engines together.
    """

    reads_from_memory = 0

    def execute(self, name: str, *arguments: Any) -> Any:
        """See :meth:`LeasedEngine.execute`."""
        with _as_one_call(name, arguments) as answers:
            answers.append(super().execute(name, *arguments))
        return answers.pop()

    async def aexecute(self, name: str, *arguments: Any) -> Any:
        """See :meth:`LeasedEngine.aexecute`."""
        with _as_one_call(name, arguments) as answers:
            answers.append(await super().aexecute(name, *arguments))
        return answers.pop()

    def _from_memory(self, name: str, key_or_keys: Any) -> Any:
        result = super()._from_memory(name, key_or_keys)
        RecordingLeasedEngine.reads_from_memory += result is not None
        return result


@contextmanager
def _as_one_call(name: str, arguments: tuple[Any, ...]) -> Iterator[list[Any]]:
    """Note a call in place of those that carry it out. The block adds the answer to the list."""
    note, answers = _Note(name, arguments), list[Any]()
    token = current.set(("discarded", History()))
    try:
        yield answers
    except BaseException as error:
        note.failed(error)
        raise
    finally:
        current.reset(token)
    note.answered(*answers)


class _Note:
    """One call."""

    def __init__(self, name: str, arguments: tuple[Any, ...]) -> None:
        client, self._history = current.get()
        self._is_leveled = name == "at"
        level, call = (arguments[0], arguments[3]) if self._is_leveled else ("safe", (name, *arguments))
        self._ticket = self._history.begin(client, call, now_us(), level=level)

    def answered(self, answer: Any) -> None:
        if self._is_leveled:
            result, index, _, _ = answer
            self._history.finish(self._ticket, now_us(), result, index=index)
        else:
            self._history.finish(self._ticket, now_us(), answer)

    def failed(self, error: BaseException) -> None:
        self._history.fail(self._ticket, now_us(), error)
