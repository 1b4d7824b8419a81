"""Chooses between the store and an open transaction. No reader or writer looks for an open block itself.

A call on a model or a query set gets an :class:`Access` from :func:`access_to` when it begins, and passes that on. So all
of a call belongs to the block, or none of it.

Queries and writes work differently in a transaction, and their code is in higher layers. So ``open_cursor()`` and
``Writer.run()`` each branch once on the kind of access. Other code may only use ``is_direct``, for a fast path or a limit.
"""

from django.core.cache import caches

from django_keyspace.backend.direct_writes import is_guarded, write_guards
from django_keyspace.kv.access.base import Access
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.access.store_access import InheritedAccess, ReadOnlyAccess, StoreAccess
from django_keyspace.kv.access.transaction import open_transaction
from django_keyspace.kv.access.transaction_access import TransactionAccess


def access_to(storage: Storage) -> Access:
    """Return the access through which the caller reads and writes a model's objects."""
    transaction = open_transaction()
    if transaction is not None:
        if transaction.alias == storage.alias:
            return TransactionAccess(storage, transaction)
        return ReadOnlyAccess(
            storage,
            f"{storage.meta.label} would be written to {storage.alias!r} inside "
            f"kv.atomic(using={transaction.alias!r}), and would not be part of that block. Give the block that alias, "
            "or write the object after it.",
        )
    if not write_guards():
        return StoreAccess(storage)
    if is_guarded(caches[storage.alias]):
        return ReadOnlyAccess(
            storage,
            f"{storage.meta.label} would be written inside cache.atomic(), and would not be part of that block. "
            f"Use kv.atomic(using={storage.alias!r}), which takes both objects and keys.",
        )
    return InheritedAccess(storage)
