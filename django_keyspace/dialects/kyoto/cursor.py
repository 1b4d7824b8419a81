"""Kyoto Tycoon's cursor. It holds no transaction: it remembers a key, and each call reads the current data."""

from collections.abc import Callable
from dataclasses import dataclass

from django_keyspace.dialects.kyoto.records import Row
from django_keyspace.operations import AFTER, Expire, Value, ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import unchanged


@dataclass(slots=True)
class CursorState:
    """A position in a database.

    Attributes:
        key: the current key, or None if the cursor is not on a record.
        forward: the direction of the last move. The cursor moves off a deleted record in this direction.
    """

    database: int
    key: bytes | None = None
    forward: bool = True

    def jump(self, start: bytes, forward: bool, skip: bool | str = False) -> Steps[bool]:
        """Move to a key, or to the nearest one in a direction. Returns False if there is none."""
        page, _ = yield from ops.list_page(self.database, b"", start, skip, forward, 1, False)
        self.key = page[0] if page else None
        self.forward = forward
        return self.key is not None

    def step(self, forward: bool) -> Steps[bool]:
        """Move to the next or previous record. Returns False if there is none."""
        return self.key is not None and (yield from self.jump(self.key, forward, AFTER))

    def row(self) -> Steps[Row | None]:
        """Return the current key and record, after moving past deleted records."""
        while self.key is not None:
            record = yield from ops.get(self.database, self.key)
            if record is not None:
                return self.key, record
            yield from self.step(self.forward)
        return None

    def set_value(self, value: Value, expire: Expire) -> Steps[bool]:
        """Replace the current value. Returns False if the record is gone."""
        return self.key is not None and (yield from ops.set(self.database, self.key, value, expire, "present"))

    def remove(self) -> Steps[bool]:
        """Delete the current record, and move on. Returns False if it was gone already."""
        existed = self.key is not None and (yield from ops.delete(self.database, self.key))
        yield from self.step(self.forward)
        return existed

    def seize[T](self, decode: Callable[[bytes, bytes], T]) -> Steps[T | None]:
        """Delete the current record, move on, and return ``decode(key, record)``. If that raises, the record stays."""
        while (row := (yield from self.row())) is not None:
            decoded = decode(*row)
            if (yield from ops.cas(self.database, unchanged(*row), None, None))[0]:
                yield from self.step(self.forward)
                return decoded
        return None
