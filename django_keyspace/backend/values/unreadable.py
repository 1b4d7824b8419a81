"""Decides what a read makes of data that it cannot load. An evictable value is a miss. Any other may be the only copy."""

from django_keyspace._utils.quoting import shown
from django_keyspace.backend.arguments.session_keys import is_session_key
from django_keyspace.backend.tagging.computations import is_page_key
from django_keyspace.exceptions import UnreadableRecord, WrongType
from django_keyspace.store.records.record import COLLECTION_TYPES, FLAGS_AT, TYPE_AT, Flag
from django_keyspace.store.records.tag_records import TAGGED


def is_durable_value(record: bytes) -> bool:
    """Return whether a record holds a value that must never pass for missing. A tagged value can be computed again."""
    return not record[FLAGS_AT] & Flag.EVICTABLE and record[TYPE_AT] not in (TAGGED, *COLLECTION_TYPES)


def refuse_if_durable(key: object, record: bytes) -> None:
    """Raise ``UnreadableRecord`` for a record that could not be loaded, unless it counts as a miss.

    A session that cannot be loaded ends, and a page is rendered again, in any alias.
    """
    if is_durable_value(record) and not is_session_key(key) and not is_page_key(key):
        raise cannot_load(key) from None


def refuse_single_read(key: object, record: bytes) -> None:
    """Like :func:`refuse_if_durable`, for a read of one key. That also raises ``WrongType`` for a durable collection.

    Its caller would take the key for missing, and might replace it. Reads of many keys skip it, as ``MGET`` does in Redis.
    """
    refuse_if_durable(key, record)
    kind = COLLECTION_TYPES.get(record[TYPE_AT])
    if kind is not None and not record[FLAGS_AT] & Flag.EVICTABLE:
        raise WrongType(
            f"The key {shown(key, 80)} holds a {kind}, not a single value. Read it with the methods of that type, or test "
            "for it with has_key()."
        ) from None


def cannot_load(key: object, what: str = "The value of", remedy: str = "discard it with delete()") -> UnreadableRecord:
    """Return the error for a value, or for an item of a collection."""
    return UnreadableRecord(
        f"{what} {shown(key, 80)} cannot be loaded, so it was kept. It was written under another SECRET_KEY or serializer, "
        f"its class is missing, or it is damaged. Retry with the writer's settings and code, or {remedy}."
    )


def cannot_pop_item(key: object) -> UnreadableRecord:
    """Return the error for an item that blocks its end of a list."""
    return cannot_load(key, "An item of the list", "discard it with one call of ltrim()")
