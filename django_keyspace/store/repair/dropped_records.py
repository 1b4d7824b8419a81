"""Drops the evictable records of a store that was rolled back, and deletes them in slices.

``environment/recovery.py`` explains the cutoff and the progress record, and hides the dropped records meanwhile.
"""

from typing import Final

from django_keyspace.store.environment.recovery import PROGRESS, PROGRESS_KEY, evictable_counts, is_dropped
from django_keyspace.store.tables.write_transaction import WriteContext

_VISITS_PER_DELETE: Final = 10
"""Skipping a record takes about a tenth of the time of deleting one."""


def start_recovery(context: WriteContext) -> None:
    """Drop all evictable records that are older than this transaction.

    Replaces a recovery that a power cut has interrupted.
    """
    context.txn.put(PROGRESS_KEY, PROGRESS.pack(context.revision, 0))


def delete_slice(context: WriteContext, records_max: int) -> bytes | None:
    """Delete the next dropped records, and save where to continue. The environment must have all databases open.

    The slice ends after about ``records_max`` deletions, or when the transaction is out of time. Skipping a record counts as
    a tenth of a deletion.

    Returns:
        The new progress record, or None if the recovery is complete.
    """
    txn = context.txn
    progress = txn.get(PROGRESS_KEY)
    if progress is None:
        return None
    cutoff, first_database = PROGRESS.unpack_from(progress)
    context.changed = True
    visits_left = records_max * _VISITS_PER_DELETE
    for database in sorted(evictable_counts(txn, context.environment)):
        if database < first_database:
            continue
        cursor = txn.cursor(context.databases[database])
        start_key = progress[PROGRESS.size :] if database == first_database else b""
        has_record = cursor.set_range(start_key) if start_key else cursor.first()
        # Deleting moves the cursor to the next record. After the last one, its key is empty.
        while has_record and (key := cursor.key()):
            if visits_left <= 0:
                progress = PROGRESS.pack(cutoff, database) + key
                txn.put(PROGRESS_KEY, progress)
                return bytes(progress)
            if is_dropped(record := cursor.value(), cutoff):
                touched_before = context.touched  # each piece counts as a record
                context.account_drop(database, key, record)
                has_record = cursor.delete()
                visits_left -= _VISITS_PER_DELETE * (context.touched - touched_before)
            else:
                has_record = cursor.next()
                visits_left -= 1
            if context.is_out_of_time():
                visits_left = 0
    txn.delete(PROGRESS_KEY)
    return None
