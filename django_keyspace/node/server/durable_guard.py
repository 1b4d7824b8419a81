"""Saves a durable alias the read that precedes its ``incr``, ``append`` and other writes that keep a record's flags.

The alias has to rewrite an evictable record before it changes it: see ``backend/writes/durable_writer.py``. That is rare. So
it names the keys in an *extra* of the write, and the node refuses the write if it finds such a record. Only a first attempt has
an extra, so a refused write was never applied.
"""

from typing import Any

from django_keyspace.node.server.interfaces import Service
from django_keyspace.operations import Call, check_call
from django_keyspace.store.environment.environment import Environment
from django_keyspace.store.records.record import FLAGS_AT, Flag, is_auto_compressed_text


def may_need_rewrite(extra: Call, service: Service) -> bool:
    """Return whether one of the records in an extra may need a rewrite. Raises KeyspaceError if the extra is malformed."""
    _, *arguments = extra
    check_call(("get_many", *arguments), service.limits)
    database, keys = arguments
    reads = service.log.reads
    # Only a leader that can answer a read at once is sure to have every acknowledged write.
    if reads is not None and (
        reads.provisional(("get_many", database, ())) is None or reads.has_drafted(database, keys)
    ):
        return True

    def find(txn: Any, store: Environment) -> bool:
        # Unlike a read, this joins no pieces and counts no use.
        records = (txn.get(key, None, store.databases[database]) for key in keys)
        return any(record[FLAGS_AT] & Flag.EVICTABLE or is_auto_compressed_text(record) for record in records if record)

    return bool(service.store.read_transaction("look for evictable records", find))
