"""Finds the record of a key that is a member of ``class Key(str, Enum)``.

Such a key has two names: its value, such as ``prices``, and its ``str()``, such as ``Key.PRICES``. Every call finds a
record under either. A new record gets the name under which releases before 0.19.0 look for it: the value in
``set_bulk``, and the ``str()`` in other calls.
"""

from django_keyspace.kyoto.arguments import encode_key, encode_name
from django_keyspace.operations import ops
from django_keyspace.operations.steps import Steps
from django_keyspace.store.records.record import revision_of, unchanged


def find_member(database: int, member: str, *, for_write: bool, in_bulk: bool) -> Steps[bytes]:
    """Return the stored key of a member. If both its names have a record, the later one counts.

    Arguments:
        for_write: also delete the earlier record, which would come back once the later one is removed or has expired.
        in_bulk: without a record, return the value instead of the ``str()``.
    """
    value_key = encode_name(member)
    text_key = encode_key(member)
    value_record, text_record = yield from ops.get_many(database, [value_key, text_key])
    if text_record is None:
        return value_key if in_bulk or value_record is not None else text_key
    if value_record is None:
        return text_key

    rows = [(text_key, text_record), (value_key, value_record)]
    (earlier_key, earlier_record), (later_key, _) = sorted(rows, key=lambda row: revision_of(row[1]))
    if for_write:
        yield from ops.cas(database, unchanged(earlier_key, earlier_record), None, None)
    return later_key
