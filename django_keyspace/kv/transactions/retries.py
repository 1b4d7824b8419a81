"""Decides whether, and when, a function with ``kv.atomic(retry=True)`` runs again."""

from __future__ import annotations

from django_keyspace._platform import steady_s
from django_keyspace.backend.aliases import keyspace_cache
from django_keyspace.backend.sync_async.effects import EffectRunner, Sleep
from django_keyspace.kv.attempts import limited_attempts, pause_after_loss_s
from django_keyspace.kv.writes.turns import TURN_S_MAX, Turns
from django_keyspace.operations import MODELS_BASE
from django_keyspace.operations.steps import Steps


class Retries(EffectRunner):
    """The attempts of one call. After a conflict over objects, the next attempt holds their turns (``turns.py``).

    Attributes:
        turns: the commit of each attempt needs these.
    """

    def __init__(self, alias: str) -> None:
        alias_state = keyspace_cache(alias)._alias_state
        self.turns = Turns(MODELS_BASE + alias_state.config.database)
        self._attempts = limited_attempts(alias_state.config.timeout_ms, "the data of a kv.atomic() block")
        self._losses = 0
        self._began_s = 0.0
        self._send_operation = alias_state.safe_engine.execute
        self._asend_operation = alias_state.safe_engine.aexecute

    @property
    def has_lost(self) -> bool:
        """Whether an attempt has ended in a conflict."""
        return self._losses > 0

    def begin_attempt(self) -> None:
        """Raise Conflict if the attempts are used up."""
        next(self._attempts)
        self._began_s = steady_s()
        self.turns.waited_s = 0.0

    def wait(self, turn_keys: list[bytes]) -> Steps[None]:
        """Count a lost attempt, and wait for the turns that the next one needs, or else for a random time."""
        self._losses += 1
        attempt_s = max(steady_s() - self._began_s - self.turns.waited_s, 0.0)
        # The turn of a slower function would stall others, and still expire before the commit.
        if turn_keys and attempt_s < TURN_S_MAX and (yield from self.turns.take(turn_keys, attempt_s)):
            return
        yield from self.turns.release()
        yield Sleep(pause_after_loss_s(self._losses, attempt_s))
