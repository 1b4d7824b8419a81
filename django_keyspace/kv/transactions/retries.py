"""Decides whether, and when, a function with ``kv.atomic(retry=True)`` runs again."""

from collections import deque
from typing import Final

from django_keyspace._platform import steady_s
from django_keyspace.backend.aliases import keyspace_cache
from django_keyspace.backend.sync_async.effects import EffectRunner, Sleep
from django_keyspace.kv.attempts import limited_attempts, pause_after_loss_s
from django_keyspace.kv.writes.turns import TURN_S_MAX, Turns, is_model_turn
from django_keyspace.operations import MODELS_BASE
from django_keyspace.operations.steps import Steps

_recent_conflicts: Final[deque[list[bytes]]] = deque(maxlen=4)
"""The contested turns of this process's latest first losses."""


def _note_first_loss(turn_keys: list[bytes]) -> bool:
    """Remember a function's first conflict. Return True if it looks like chance, because all recent ones were over other objects.

    The next attempt is then likely to win without a turn, which would cost a synced write and stall others.
    """
    earlier_conflicts = list(_recent_conflicts)
    _recent_conflicts.append(turn_keys)
    is_over_objects = not any(map(is_model_turn, turn_keys))
    has_enough_history = len(earlier_conflicts) == _recent_conflicts.maxlen
    return is_over_objects and has_enough_history and all(map(set(turn_keys).isdisjoint, earlier_conflicts))


class Retries(EffectRunner):
    """The attempts of one call. After a conflict over objects or keys, the next attempt holds their turns (``turns.py``).

    Attributes:
        turns: the commit of each attempt needs these.
    """

    def __init__(self, alias: str) -> None:
        alias_state = keyspace_cache(alias)._alias_state
        self.turns = turns = Turns(MODELS_BASE + alias_state.config.database)
        self._attempts = limited_attempts(
            alias_state.config.timeout_ms, "the data of a kv.atomic() block", lambda: turns.queued_s
        )
        self._losses = 0
        self._has_doubted_error = False
        self._began_s = 0.0
        self._send_operation = alias_state.safe_engine.execute
        self._asend_operation = alias_state.safe_engine.aexecute

    @property
    def has_lost(self) -> bool:
        """Whether an attempt has ended in a conflict."""
        return self._losses > 0

    def doubts_error(self) -> bool:
        """Return True for the function's first error. A second one is its own, and must not end as a Conflict."""
        is_first = not self._has_doubted_error
        self._has_doubted_error = True
        return is_first

    def begin_attempt(self) -> None:
        """Raise Conflict if the attempts are used up."""
        next(self._attempts)
        self._began_s = steady_s()
        self.turns.waited_s = 0.0

    def wait(self, turn_keys: list[bytes]) -> Steps[None]:
        """Count a lost attempt, and wait for the turns that the next one needs, or else for a random time."""
        self._losses += 1
        if turn_keys and self._losses == 1 and _note_first_loss(turn_keys):
            return
        attempt_s = max(steady_s() - self._began_s - self.turns.waited_s, 0.0)
        # The turn of a slower function would stall others, and still expire before the commit.
        if turn_keys and attempt_s < TURN_S_MAX and (yield from self.turns.take(turn_keys, attempt_s)):
            return
        yield from self.turns.release()
        yield Sleep(pause_after_loss_s(self._losses, attempt_s))
