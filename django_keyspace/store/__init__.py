"""Local storage: opens an LMDB store and runs operations on it. Uses neither the network nor Django."""

from django_keyspace.store.options import Counters, StoreOptions
from django_keyspace.store.stores.base import BaseStore
from django_keyspace.store.stores.registry import forget_store, open_store, shutdown_all
from django_keyspace.store.stores.standalone import Store
from django_keyspace.store.stores.writable import WritableStore

__all__ = [
    "BaseStore",
    "Counters",
    "Store",
    "StoreOptions",
    "WritableStore",
    "forget_store",
    "open_store",
    "shutdown_all",
]
