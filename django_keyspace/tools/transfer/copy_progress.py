"""How far a copy has come, and what it has left out.

With ``--keep-existing``, the target is in use. A key that an earlier run has passed, and that the target now lacks, may have
been deleted there: the session of a user who has logged out, for example. A resumed copy must not bring it back.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import NamedTuple

from django_keyspace.exceptions import NoSpace
from django_keyspace.tools.output.tables import counted
from django_keyspace.tools.transfer.record_pages import Database


class Position(NamedTuple):
    """A place in the order in which a copy works.

    Attributes:
        part: how many of the plan's parts are done.
        key: the last copied key of the next part. Among models, this is the key of an object.
    """

    part: int = 0
    key: bytes = b""


@dataclass(slots=True)
class Tally:
    """Counts records and objects. An object's index entries do not count."""

    records: int = 0
    objects: int = 0

    def __bool__(self) -> bool:
        return bool(self.records or self.objects)

    def __str__(self) -> str:
        numbers = {"record": self.records, "object": self.objects}
        return " and ".join(counted(number, noun) for noun, number in numbers.items() if number)


class CopyProgress:
    """The position of a running copy.

    Arguments:
        save: writes a position to the mark file.
        keeps_existing: whether the copy skips keys that exist in the target.
        earlier: where an interrupted run has stopped, if there was one.

    Attributes:
        existing: what was left out because the target has it.
        not_revived: what was left out because the target may have deleted it since the earlier run.
    """

    def __init__(
        self, save: Callable[[Position], None], *, keeps_existing: bool, earlier: Position | None = None
    ) -> None:
        self._save = save
        self._keeps_existing = keeps_existing
        self._part = 0
        # Without keeps_existing, a resumed copy writes every difference, as if it were the first.
        self._earlier_position = earlier if earlier is not None and keeps_existing else Position()
        self.existing = Tally()
        self.not_revived = Tally()

    def was_passed(self, key: bytes) -> bool:
        """Return whether an earlier run has dealt with a key of the current part, so that it must not be written again."""
        return Position(self._part, key) <= self._earlier_position

    def was_part_passed(self) -> bool:
        """Like :meth:`was_passed`, for the whole part."""
        return self._part < self._earlier_position.part

    def save_position(self, key: bytes) -> None:
        """Save in the mark file that the current part is copied up to and including a key."""
        # The mark never moves back, because this run may be interrupted too.
        if not self.was_passed(key):
            self._save(Position(self._part, key))

    def end_part(self) -> None:
        """Note that the current part is done."""
        self._part += 1
        self.save_position(b"")

    @contextlib.contextmanager
    def writing_page(self, target: Database, keys: Sequence[bytes]) -> Iterator[None]:
        """If the target fills up while the block writes these keys, save the position after those that have arrived."""
        try:
            yield
        except NoSpace:
            if self._keeps_existing:  # otherwise, a key in the target may still have its old value
                self._save_position_of_existing(target, keys)
            raise

    def _save_position_of_existing(self, target: Database, keys: Sequence[bytes]) -> None:
        existing = target.existing(keys)
        arrived = list(takewhile(existing.__contains__, keys))
        if arrived:
            self.save_position(arrived[-1])
