"""Hands out automatic ids from a model's sequence.

As in SQL, the sequence is no part of a transaction: blocks do not conflict over it, and a rollback leaves a gap.
"""

from collections.abc import Sequence

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.records import Data
from django_keyspace.operations import ops
from django_keyspace.operations.ordered_encoding import read_ordered
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import ValueType, payload_of, unchanged
from django_keyspace.store.tables.sequences import RANGE_IDS


def give_ids(storage: Storage, datas: Sequence[Data], check_highest: bool = False) -> Steps[None]:
    """Fill in missing automatic ids, and continue the sequence after those that were given explicitly.

    Arguments:
        datas: the data of new objects, which is changed in place.
        check_highest: also continue after the highest stored id. Release 0.1.0 could let the sequence fall behind.
    """
    if storage.meta.auto_field is None:
        return
    id_name = storage.meta.auto_field.name
    prefix = storage.meta.record_prefix
    explicit_ids = [data[id_name] for data in datas if data[id_name] is not None]
    used_ids = explicit_ids.copy()
    if check_highest:
        # This raises ModelChanged if the records are stored under a former key, which need not be an id.
        yield from storage.schema.for_reading()
        # Records are ordered by id, so list one key backwards.
        keys, _ = yield from ops.list_page(storage.database, prefix, b"", False, False, 1, False)
        used_ids += [read_ordered(key, len(prefix))[0] for key in keys]
    if used_ids:
        yield from raise_sequence(storage, max(used_ids), is_stored=max(used_ids) not in explicit_ids)
    if missing_id := [data for data in datas if data[id_name] is None]:
        # One increment reserves all the ids, and returns the last of them.
        last_id = yield from ops.incr(storage.database, storage.meta.sequence_key, len(missing_id), 0, None, 0)
        for new_id, data in enumerate(missing_id, last_id - len(missing_id) + 1):
            data[id_name] = new_id


def raise_sequence(storage: Storage, minimum: int, *, is_stored: bool = False) -> Steps[int]:
    """Make sure that automatic ids continue after ``minimum``. Returns the last id that was handed out or reserved.

    Arguments:
        is_stored: ``minimum`` is the id of a stored object. If the sequence ends there, no ids are left in reserve.
    """
    key = storage.meta.sequence_key
    record = yield from ops.get(storage.database, key)
    while True:
        last_id = int(payload_of(record)) if record else 0
        if last_id >= minimum:
            may_be_reserved = minimum > max(last_id - RANGE_IDS, 0) and not (is_stored and minimum == last_id)
            if may_be_reserved and storage.alias_state.config.is_remote:
                # A cluster's leader may still hand out lower ids from its range. Any write of the sequence ends that.
                yield from ops.incr(storage.database, key, 0, 0, None, 0)
            return last_id
        raised = (int(ValueType.INTEGER), 0, b"%d" % minimum)
        done, record = yield from ops.cas(storage.database, unchanged(key, record), raised, None)
        if done:
            return minimum
