"""Changes committed objects depending on their current values, for parts of the package such as the task backend."""

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.access.store_access import StoreAccess
from django_keyspace.kv.codec.codec import make_record
from django_keyspace.kv.records import Data
from django_keyspace.kv.writes.indexed_writes import Writer
from django_keyspace.kv.writes.write_plans import DELETE, Write


class Edit(NamedTuple):
    """The change of one object.

    Attributes:
        values: new values by the names of their fields.
        timeout_s: the object's new timeout; None for no expiry.
    """

    values: Mapping[str, Any]
    timeout_s: float | None


DELETION: Final = Edit({}, None)
"""The edit that deletes its object. It is recognized by identity."""


def edit_objects(
    storage: Storage,
    records: Mapping[bytes, bytes | None],
    choose_edit: Callable[[bytes, Any], Edit | None],
    on_stored: Callable[[bytes, Any], None] | None = None,
) -> None:
    """Edit some objects in one commit, or in smaller ones after a conflict. This sends no signal, and joins no block.

    Arguments:
        records: by each object's key, the record that it is believed to have.
        choose_edit: gets a key and its object, or None for a missing one. It returns None to leave the object alone,
            and must do so for a missing one. It is called again if another process changes the object first.
        on_stored: gets a key and its changed object, once that is committed. A later commit may still fail.
    """
    codec = storage.codec
    plans = storage.meta.plans
    timeouts_s: dict[bytes, float | None] = {}

    def edit_data(key: bytes, record: bytes | None, data: Data | None) -> Data | None:
        edit = choose_edit(key, None if record is None else codec.instance(record))
        if edit is None or data is None:
            return None
        timeouts_s[key] = edit.timeout_s
        if edit is DELETION:
            return DELETE
        return data | {name: plans[name].stored(value) for name, value in edit.values.items()}

    def pass_on_object(write: Write, record: bytes | None) -> None:
        if on_stored is None or write.payload is None or write.old is None:
            return
        # An object with a tiny timeout may have expired before it was read back.
        on_stored(write.key, codec.instance(record or make_record(write.payload, write.old)))

    writer = Writer(StoreAccess(storage), edit_data, timeouts_s.__getitem__, pass_on_object if on_stored else None)
    # With a part size, the writer splits the commit after a conflict, instead of reserving a turn for it.
    storage._run(writer.run(records.items(), part_size=len(records)))
