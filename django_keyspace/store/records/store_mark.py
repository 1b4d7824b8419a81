"""The *mark*: the record by which a site recognizes its own durable database. ``backend/pairing/`` has the rules.

It is an ordinary non-evictable record in the database of the models, where no cache can list or delete it. Backups therefore
include it. Record counts leave it out, since it is none of the site's data.
"""

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Final, Self

from django_keyspace.exceptions import DamagedStore
from django_keyspace.operations import MODELS_BASE, Value, ops, safe_read
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import ValueType, payload_of, unchanged
from django_keyspace.store.records.tag_records import UNCOUNTED_KEY

MARK_KEY: Final = b"wstore mark\0"
"""It has the form of a model's key, by which a salvage finds its database. No model's key begins with this letter."""
FORMAT: Final = 1


@dataclass(frozen=True, slots=True)
class Origin:
    """The folder from which a site may be moving to a database.

    Attributes:
        folder: its path.
        folder_id: the id in its state file, which tells it from another folder with the same path.
        database: the number of the database that was copied.
        sites: the digests of the sites whose first write completes the move.
    """

    folder: str
    folder_id: str
    database: int
    sites: list[str]


@dataclass(frozen=True, slots=True)
class Mark:
    """The content of a mark. The defaults stand for a database without one.

    Attributes:
        store_id: the random id that SQL records.
        is_restored: the database comes from a backup without an id, and so may take the one that SQL has.
        sites: the digests of the sites whose SQL has recorded the id.
        origin: set by ``keyspace_copy``, until the site's first write.
    """

    store_id: str | None = None
    is_restored: bool = False
    sites: tuple[str, ...] = ()
    origin: Origin | None = None

    @classmethod
    def of_record(cls, record: bytes | None) -> Self:
        """Return the mark in a record. One that cannot be read contradicts nothing, like that of a restored database."""
        if record is None:
            return cls()
        try:
            fields = json.loads(payload_of(record))
            if fields["format"] == FORMAT:
                origin = fields["origin"] and Origin(**fields["origin"])
                return cls(fields["store_id"], fields["is_restored"], tuple(fields["sites"]), origin)
        except DamagedStore, ValueError, LookupError, TypeError:
            pass
        return cls(is_restored=True)

    def as_value(self) -> Value:
        """Return the value to store."""
        payload = json.dumps({"format": FORMAT, **asdict(self)}).encode()
        return int(ValueType.BYTES), 0, payload


def read_mark(database: int, *, is_dirty: bool = False) -> Steps[Mark]:
    """Return the mark of an alias's database, read at the consistency level of the engine, or else from any node."""
    read = ("get_many", MODELS_BASE + database, [MARK_KEY, UNCOUNTED_KEY])
    if is_dirty:
        (record, _), *_ = yield from ops.at("dirty", 0, None, read)
    else:
        record, _ = yield read
    return Mark.of_record(record)


def change_mark(database: int, change: Callable[[Mark], Mark]) -> Steps[Mark]:
    """Replace the latest mark of an alias's database atomically, and return the new one. An equal one is not written."""
    while True:
        (record, _), *_ = yield safe_read(("get_many", MODELS_BASE + database, [MARK_KEY, UNCOUNTED_KEY]))
        old_mark = Mark.of_record(record)
        new_mark = change(old_mark)
        if new_mark == old_mark:
            return old_mark
        is_swapped, _ = yield "cas", MODELS_BASE + database, unchanged(MARK_KEY, record), new_mark.as_value(), None
        if is_swapped:
            return new_mark
