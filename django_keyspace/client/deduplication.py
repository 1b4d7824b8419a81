"""The client's side of exactly once: numbers each write within a session.

Sans-IO, as ``retry_limits.py``. A write takes a sequence number before it is sent and gives it back when its caller has
stopped to wait for it; the lowest number that is out travels with every write, so that the node can forget what lies below. Any
number of threads and event loops share the sessions of an engine. When a thousand writes are out, or one has been out for as
long as a thousand others took, the next ones use another session.

There is no lock: a signal handler or the garbage collector may begin a write while another one of the same thread stands at
any line here, and an exception may end a write at any line. Each change is one call into C, which neither can divide, and a
sequence belongs to its request by a weak reference, so that it ends with the request at the latest.
"""

from __future__ import annotations

import secrets
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from time import monotonic
from typing import Any, Final
from weakref import ref

from django_keyspace._utils.process_id import process_id
from django_keyspace.client.retry_limits import Failure
from django_keyspace.exceptions import (
    KeyspaceError,
    LeadershipLost,
    LocalError,
    NoLeader,
    NotLeader,
    Overloaded,
    SessionExpired,
    TooStale,
    UnknownOutcome,
    error_from_code,
)
from django_keyspace.operations import CHANGES, SESSION_WINDOW

_ASK_AGAIN: Final = (Overloaded, SessionExpired, NotLeader, NoLeader, LeadershipLost, TooStale)
"""Refusals that do not end a call: the same node later, or another one, may do it."""
_NUMBERED: Final = CHANGES - {"once"}
FRESH_S: Final = 600.0
"""A session that is refused although it is younger than this was born by a clock that the node's has left behind."""


IDLE_S_MAX: Final = 1_800.0
"""A session that was idle for longer is not used again: the node forgets it after an hour."""


class ClientSession:
    """One session of this process.

    Arguments:
        birth_ms: the node's log clock now.

    Attributes:
        id: what the node knows it by.
        out: sequences whose writes are under way, the lowest one first, by their places.
        used_s: when a sequence was last taken, on this process's clock.
    """

    __slots__ = ("began_s", "id", "out", "used_s")

    def __init__(self, birth_ms: int) -> None:
        self.id = birth_ms.to_bytes(8, "big") + secrets.token_bytes(16)
        # Looking up a new place draws the next sequence and enters it, in one step: the order is that of the sequences.
        self.out: defaultdict[RequestRef, int] = defaultdict(count(1).__next__)
        self.began_s = self.used_s = monotonic()

    def lowest(self) -> int | None:
        """The lowest sequence that is out; None if there is none."""
        out = self.out
        while out:
            try:
                place, sequence = next(iter(out.items()))
            except (RuntimeError, StopIteration):  # another write began or ended just now
                continue
            if place() is not None:
                return sequence
            out.pop(place, None)  # its request was interrupted before it could give the sequence back
        return None


RequestRef = Callable[[], Any]
"""A weak reference to the request that holds a sequence number."""


class Sessions:
    """The sessions of one engine in one process. Threads may share it."""

    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Begin anew: in a forked child, the parent goes on with its own."""
        self._pid = process_id()
        self._clock: tuple[int, float] | None = None
        self._current: ClientSession | None = None

    @property
    def _log_ms(self) -> int | None:
        """The log clock that a node has told last; None before that, and of a node that keeps no sessions."""
        return None if self._clock is None else self._clock[0]

    def met(self, log_ms: int | None) -> None:
        """Note the log clock that a node has told in its hello, None if it keeps no sessions."""
        if self._pid != process_id():
            self.forget()
        if log_ms is None:
            self._clock = self._current = None
        else:
            self._clock = log_ms, monotonic()

    def take(self, place: RequestRef | None = None) -> tuple[ClientSession, int, int] | None:
        """Take the next sequence.

        Arguments:
            place: what it is taken for; None: something that lasts until :meth:`give_back`.
        Returns:
            A session, a sequence in it, and the lowest that is out. None before a node was met that keeps sessions.
        """
        if self._pid != process_id():
            self.forget()
        place = place or partial(bool)
        while True:
            session, now_s = self._current, monotonic()
            if session is None or (now_s - session.used_s >= IDLE_S_MAX and not session.out):
                clock = self._clock
                if clock is None:
                    return None
                session = self._current = ClientSession(clock[0] + int((now_s - clock[1]) * 1000))
            session.used_s = now_s
            sequence = session.out[place]
            lowest = sequence if len(session.out) == 1 else session.lowest()  # nearly always, nothing else is out
            if lowest is not None and sequence - lowest < SESSION_WINDOW:
                return session, sequence, lowest
            session.out.pop(place, None)
            if self._current is session:
                self._current = None

    def give_back(self, session: ClientSession, sequence: int) -> None:
        """Give a sequence number back once its call has ended."""
        for place, taken in session.out.copy().items():
            if taken == sequence:
                session.out.pop(place, None)

    def ended(self, session: ClientSession) -> bool:
        """Note that a node refused a session: the next write begins another one.

        Returns:
            Whether that takes a new hello: what this process knows of the node's clock is wrong.
        """
        if self._current is session:
            self._current = None
            if monotonic() - session.began_s < FRESH_S:
                self._clock = None
                return True
        return False


class Request:
    """One call, over all of its attempts.

    Arguments:
        sessions: those of the engine.
        name: the operation.
        arguments: its arguments.

    Attributes:
        name: the operation.
        arguments: its arguments.
        again: whether it may have been sent before.
    """

    __slots__ = ("__weakref__", "_lowest", "_sequence", "_session", "_sessions", "again", "arguments", "name")
    _sequence: int  # both are set with the session
    _lowest: int

    def __init__(self, sessions: Sessions, name: str, arguments: Sequence[Any]) -> None:
        self._sessions = sessions
        self.name = name
        self.arguments = arguments
        self._session: ClientSession | None = None
        self.again = False

    @property
    def has_session(self) -> bool:
        """Return True if the request was sent with a sequence number, so that it can be retried."""
        return self._session is not None

    def parts(self) -> tuple[str, Sequence[Any]]:
        """Name and arguments to send. A write takes its sequence here, when there is a session to be had."""
        session = self._session
        if session is None:
            # A first copy without a session cannot be told from a second one with it.
            taken = self._sessions.take(ref(self)) if self.name in _NUMBERED and not self.again else None
            if taken is None:
                return self.name, self.arguments
            session, self._sequence, self._lowest = taken
            self._session = session
        return "once", (session.id, self._sequence, self._lowest, self.again, (self.name, *self.arguments), None)

    def refused(self, status: str, result: Any) -> Failure:
        """A node's refusal, if that does not end the call. Raises it otherwise."""
        error = error_of_answer(status, result)
        if isinstance(error, _ASK_AGAIN):
            return Failure(error, sent=isinstance(error, LeadershipLost), reached=True)
        if self.again and not isinstance(error, LocalError | UnknownOutcome):
            # The node could not do this copy, and has not said what became of the one before.
            raise UnknownOutcome(
                f"The write {self.name!r} was sent, its answer was lost, and the node could not repeat it: {error} It may "
                "or may not have been applied. Check its effect before you repeat it."
            ) from error
        raise error

    def prepare(self, failure: Failure) -> bool:
        """Before the next attempt: note what the last one leaves behind.

        Returns:
            Whether the next one needs a new connection, whose hello tells the node's clock.
        """
        self.again = self.again or failure.sent
        session = self._session
        if session is None or not isinstance(failure.error, SessionExpired):
            return False
        self._session = None
        self._sessions.give_back(session, self._sequence)
        return self._sessions.ended(session)

    def end(self) -> None:
        """End the call, and give its sequence number back."""
        if self._session is not None:
            self._session.out.pop(ref(self), None)


def error_of_answer(status: str, result: Any) -> KeyspaceError:
    """The error in a node's answer; of a node that does not lead, with the address of the one that does."""
    if status == NotLeader.code and type(result) is tuple and len(result) == 2:
        sentence, address = result
        return NotLeader(str(sentence), address=address if type(address) is str else None)
    return error_from_code(status, str(result))
