"""Records the calls and replies between Django's cache backend and the cluster engine."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from django_keyspace.backend.per_request import running_requests
from django_keyspace.backend.per_request.request_reads import RequestEngine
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


class RecordingRequestEngine(RequestEngine):
    """Makes each call in a request of its own. A read must then be linearizable, even if its records come from memory."""

    def execute(self, name: str, *arguments: Any) -> Any:
        """See :meth:`RequestEngine.execute`."""
        with _request(name, arguments) as answers:
            answers.append(super().execute(name, *arguments))
        return answers.pop()

    async def aexecute(self, name: str, *arguments: Any) -> Any:
        """See :meth:`RequestEngine.aexecute`."""
        with _request(name, arguments) as answers:
            answers.append(await super().aexecute(name, *arguments))
        return answers.pop()


@contextmanager
def _request(name: str, arguments: tuple[Any, ...]) -> Iterator[list[Any]]:
    """Note a call in place of those that carry it out. The block adds the answer to the list."""
    note, answers = _Note(name, arguments), list[Any]()
    token = current.set(("discarded", History()))
    running_requests._start()
    try:
        yield answers
    except BaseException as error:
        note.failed(error)
        raise
    finally:
        running_requests._finish()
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
