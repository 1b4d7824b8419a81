"""Lets a writer that has lost to others go next.

A *turn* is a key that expires within seconds. Other writes of its model, or of its object, require that key to be absent,
and wait while it exists. The holder's commit deletes it. Turns only decide who goes first: revisions alone keep the data
correct. So a writer that has waited long enough ignores them, and no call fails because of one.

A write that cannot retry would wait only for the holder to outdate it. So it ignores the turn of an object or a key, until
the holder has lost so often that it *insists*: it then stores a second key, which such writes require to be absent.
"""

import asyncio
import contextlib
import os
import threading
import time
from collections.abc import Collection, Sequence
from typing import Any, Final, NamedTuple

from django_keyspace._platform import steady_s
from django_keyspace._utils.checksum import crc32
from django_keyspace.backend.sync_async.effects import CallMethod
from django_keyspace.client.timers import asleep
from django_keyspace.exceptions import KeyspaceError, NoSpace, TransportError, UnknownOutcome
from django_keyspace.kv.attempts import random_pause_s
from django_keyspace.kv.codec.codec import ENTRY_TAG
from django_keyspace.operations import Call, ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import payload_of, unchanged

FEW_OBJECTS: Final = 16
"""A write of more objects than this takes the turn of the whole model, and ignores those of single objects."""
TURN_S_MIN: Final = 1.0
TURN_S_MAX: Final = 4.0
_TURN_ATTEMPTS: Final = 3
"""A turn lasts as long as this many of the holder's attempts."""
_TURNS_MAX: Final = 4
"""A writer that loses despite so many turns takes no more, since it only stalls the others."""
_INSISTING_TURN: Final = 3
"""From this turn on, a holder also keeps the writes away that cannot retry."""
_INSISTING_MARK: Final = b"!"
_WAIT_S_MAX: Final = 5.0
"""The longest wait for one holder, which may renew its turn."""
_QUEUE_S_MAX: Final = 60.0
"""The longest wait for own turns, while one holder follows another."""
_PATIENCE_S: Final = 0.1
"""After waiting this long, a write lets no further holder go first. On a hot object, one turn follows another."""
_PAUSE_S_MIN: Final = 0.004
_PAUSE_S_MAX: Final = 0.1
_CHECKSUM_DIGITS: Final = 8

_thread: Final = threading.local()


def model_turn(key: bytes) -> bytes:
    """Return the key of a model's turn, given any key of that model. See ``key_layout.py``."""
    return b"m%bturn" % key[1 : key.index(0) + 1]


def object_turn(record_key: bytes) -> bytes:
    """Return the key of an object's turn. Objects with the same checksum share it, which does no harm."""
    return b"%b%0*x" % (model_turn(record_key), _CHECKSUM_DIGITS, crc32(record_key))


def key_turn(stored_key: bytes) -> bytes:
    """Return the key of the turn for a key of the cache. It is stored beside the models, where no listing shows it."""
    return b"tkeys\0turn%0*x" % (_CHECKSUM_DIGITS, crc32(stored_key))


def turns_to_take(record_keys: Collection[bytes]) -> list[bytes]:
    """Return the turns that keep other writers away from some objects."""
    turn_of = object_turn if len(record_keys) <= FEW_OBJECTS else model_turn
    return sorted(set(map(turn_of, record_keys)))


def turns_to_respect(record_keys: Collection[bytes], can_retry: bool = True) -> list[bytes]:
    """Return the turns for which a write of some objects has to wait."""
    if len(record_keys) > FEW_OBJECTS:
        return sorted(set(map(model_turn, record_keys)))
    object_turns = list(map(object_turn, record_keys))
    model_turns = {turn_key[:-_CHECKSUM_DIGITS] for turn_key in object_turns}
    if not can_retry:
        object_turns = [turn_key + _INSISTING_MARK for turn_key in object_turns]
    return sorted(model_turns) + object_turns


def key_turns_to_respect(stored_keys: Collection[bytes], can_retry: bool) -> list[bytes]:
    """Return the turns for which a block that writes some keys of the cache has to wait."""
    if len(stored_keys) > FEW_OBJECTS:
        return []
    mark = b"" if can_retry else _INSISTING_MARK
    return sorted(key_turn(key) + mark for key in stored_keys)


def is_model_turn(turn_key: bytes) -> bool:
    """Return whether a turn covers a whole model, and not one object or key."""
    return turn_key == model_turn(turn_key)


class Turns:
    """The turns that one call holds, and its patience with those of others.

    Attributes:
        held: the keys of its turns.
        waited_s: how long the current write has waited for other holders.
        queued_s: how long the call has waited for its own turns.
    """

    __slots__ = ("_database", "_taken_count", "_token", "held", "queued_s", "waited_s")

    def __init__(self, database: int) -> None:
        self.held: tuple[bytes, ...] = ()
        self.waited_s = 0.0
        self.queued_s = 0.0
        self._database = database
        self._token = b""  # the value of its turns
        self._taken_count = 0

    # ------------------------------------------------------------------------------------------- the turns of others

    def conditions(self, turn_keys: Sequence[bytes]) -> list[tuple[int, Any]]:
        """Return the conditions that no other writer holds one of some turns."""
        if self.waited_s >= _PATIENCE_S:
            return []
        # The key of a model's turn is a prefix of those of its objects, which in turn begin their insisting keys.
        return [(self._database, ("absent", key)) for key in turn_keys if not key.startswith(self.held)]

    def wait_for(self, turn_key: bytes) -> Steps[None]:
        """Wait until the present holder of a turn is done."""
        yield from self.release()  # two holders must not wait for each other
        self.waited_s += _PAUSE_S_MIN  # the refused write has taken time too
        token = None
        while self.waited_s < _WAIT_S_MAX:
            began_s = steady_s()
            record = yield from ops.get(self._database, turn_key)
            if record is None or token not in (None, payload_of(record)):
                return
            token = payload_of(record)
            elapsed_s = yield from _pause(self.waited_s / 2, [record], began_s)
            self.waited_s += _WAIT_S_MAX if elapsed_s is None else elapsed_s

    # ------------------------------------------------------------------------------------------- own turns

    def take(self, turn_keys: Sequence[bytes], attempt_s: float) -> Steps[bool]:
        """Wait until some turns are free, and take them all at once, in place of those held. Returns False if it gives up.

        Arguments:
            attempt_s: about how long the holder will need.
        """
        self._token = self._token or _thread_name() + os.urandom(8)
        self._taken_count += 1
        watched_keys = sorted({*turn_keys, *map(model_turn, turn_keys)})
        if self._taken_count >= _INSISTING_TURN:
            turn_keys = [*turn_keys, *(key + _INSISTING_MARK for key in turn_keys if not is_model_turn(key))]
        while self._taken_count <= _TURNS_MAX and self.queued_s < _QUEUE_S_MAX:
            began_s = steady_s()
            records = yield from ops.get_many(self._database, watched_keys)
            others = [record for record in records if record and payload_of(record) != self._token]
            if others:
                yield from self.release()
            else:
                conditions = [(self._database, unchanged(*pair)) for pair in zip(watched_keys, records, strict=True)]
                try:
                    if (yield from self._store(turn_keys, conditions, attempt_s)):
                        return True
                except NoSpace, UnknownOutcome:  # the write itself may still succeed, as a deletion in a full store
                    break
            # All pause alike, however long they have waited, so that newcomers have no advantage.
            if (elapsed_s := (yield from _pause(4 * attempt_s, others, began_s))) is None:
                break
            self.queued_s += elapsed_s
        yield from self.release()
        return False

    def _store(self, turn_keys: Sequence[bytes], conditions: list[Any], attempt_s: float) -> Steps[bool]:
        duration_s = min(max(_TURN_ATTEMPTS * attempt_s, TURN_S_MIN), TURN_S_MAX)
        pairs = [(key, (ENTRY_TAG, 0, self._token)) for key in turn_keys]
        calls = [*self.release_calls(), ("set_many", self._database, pairs, int(1000 * duration_s))]
        former_keys = self.held
        # A call that is cancelled may still be applied, and its turns have to be released then.
        self.held = (*former_keys, *turn_keys)
        is_stored, _ = yield from ops.atomic(conditions, calls)
        self.held = tuple(turn_keys) if is_stored else former_keys
        self.waited_s = 0.0
        return is_stored

    def release_calls(self) -> list[Call]:
        """Return the calls that end the held turns. One that has expired may be another writer's by now."""
        return [("cas", self._database, ("value", key, None, self._token), None, None) for key in self.held]

    def note_released(self) -> None:
        """Note that a commit has applied :meth:`release_calls`."""
        self.held = ()

    def release(self, error: BaseException | None = None) -> Steps[None]:
        """End the held turns. After an ``error`` of the network they are left to expire, which saves a second wait."""
        calls = self.release_calls()
        self.note_released()
        if calls and not isinstance(error, TransportError | UnknownOutcome):
            with contextlib.suppress(KeyspaceError):
                yield from ops.atomic([], calls)

    def released_after[R](self, steps: Steps[R]) -> Steps[R]:
        """Run steps, and end the turns that they leave."""
        try:
            result = yield from steps
        except (Exception, asyncio.CancelledError) as error:
            yield from self.release(error)
            raise
        yield from self.release()
        return result


class _Pause(NamedTuple):
    """A pause while some turns are held. Its methods return whether waiting makes sense."""

    seconds: float
    turn_records: list[bytes]

    def sleep(self) -> bool:
        # A holder in this very thread cannot go on meanwhile. That is how tests simulate a rival.
        if any(payload_of(record).startswith(_thread_name()) for record in self.turn_records):
            return False
        time.sleep(self.seconds)
        return True

    async def asleep(self) -> bool:
        await asleep(self.seconds)
        return True


def _pause(longest_s: float, turn_records: list[bytes], began_s: float) -> Steps[float | None]:
    """Pause for a random time. Returns the time since ``began_s``, or None if waiting for these turns is futile."""
    pause_s = random_pause_s(min(max(longest_s, _PAUSE_S_MIN), _PAUSE_S_MAX))
    if not (yield CallMethod(_Pause(pause_s, turn_records), "sleep", {})):
        return None
    return max(steady_s() - began_s, pause_s)  # a test may have frozen the clock


def _thread_name() -> bytes:
    """Return a name that no other thread has, on any host. A forked child inherits the random part."""
    random_part: bytes = vars(_thread).setdefault("name", os.urandom(8))
    return b"%d:%b" % (os.getpid(), random_part)
