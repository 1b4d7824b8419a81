"""Grants a script exclusive writes after it has lost several conflicts."""

from collections import deque
from collections.abc import Callable

from django_keyspace.exceptions import KeyspaceError

type Granted = Callable[[KeyspaceError | None], None]
"""Receives None once all other writes are blocked, or the error that prevents it."""


class Hold:
    """One script's request for exclusive access.

    Attributes:
        is_revoked: whether the access has ended without its owner. Others may have written since the owner read the store.
    """

    __slots__ = ("granted", "is_granted", "is_revoked")

    def __init__(self, granted: Granted) -> None:
        self.granted = granted
        self.is_granted = False
        self.is_revoked = False


class ScriptBarrier:
    """Grants scripts exclusive write access, one at a time. The blocked writes go between two holds.

    Arguments:
        is_quiet: returns whether no write is in flight.
        resume: starts the blocked writes before it returns.
    """

    def __init__(self, is_quiet: Callable[[], bool], resume: Callable[[], None]) -> None:
        self._is_quiet = is_quiet
        self._resume = resume
        self._holds: deque[Hold] = deque()
        self._is_between_holds = False

    @property
    def is_held(self) -> bool:
        """Whether all other writes must wait."""
        return bool(self._holds) and not self._is_between_holds

    def hold(self, granted: Granted) -> Hold:
        """Request exclusive access. Pass the result to :meth:`release_hold`, whether or not it has been granted."""
        hold = Hold(granted)
        self._holds.append(hold)
        self.advance()
        return hold

    def release_hold(self, turn: Hold) -> None:
        """Release a hold, or cancel the request for it. Does nothing if it has already ended.

        ``_holds`` is the queue of requests, of which only the first can be granted. Writes are blocked until it is
        empty, except for a moment after each granted hold: those that have waited start before the next one is granted.
        """
        if turn not in self._holds:
            return
        self._holds.remove(turn)
        if not self._holds:
            self._resume()
            return
        if turn.is_granted:
            # Otherwise two callers that take turns would block all other writes until both have finished.
            self._is_between_holds = True
            try:
                self._resume()
            finally:
                self._is_between_holds = False
        # Grants the next request, if no write is in flight.
        self.advance()

    def advance(self) -> None:
        """Grant the next request if no write is in flight."""
        if self.is_held and not self._holds[0].is_granted and self._is_quiet():
            self._holds[0].is_granted = True
            self._holds[0].granted(None)

    def refuse_all(self, error: KeyspaceError) -> None:
        """Revoke the granted hold and refuse the waiting requests, because this node no longer accepts writes."""
        holds, self._holds = self._holds, deque()
        for hold in holds:
            if hold.is_granted:
                hold.is_revoked = True
            else:
                hold.granted(error)
