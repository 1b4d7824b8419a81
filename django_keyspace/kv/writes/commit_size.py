"""How much one commit of a bulk write may hold. Other writers wait while the store applies it."""

from typing import Final

from django_keyspace.exceptions import InvalidArgument

OBJECTS_MAX: Final = 10_000
KEYS_MAX: Final = 45_000
"""Records and index entries together."""
BYTES_MAX: Final = 8 * 2**20
"""The payloads of the new records."""
PART_OBJECTS: Final = 2_000
"""The size of a part, for a call that writes in parts."""
PART_BYTES: Final = 4 * 2**20


def refuse_oversized(label: str, object_count: int, key_count: int = 0, size_bytes: int = 0) -> None:
    """Raise InvalidArgument if a write of several objects is too large for one commit."""
    if object_count > OBJECTS_MAX:
        excess = f"more than {OBJECTS_MAX:,} objects of {label}"
    elif key_count > KEYS_MAX:
        excess = f"more than {KEYS_MAX:,} objects and index entries of {label}"
    elif size_bytes > BYTES_MAX:
        excess = f"more than {BYTES_MAX // 2**20} MiB of {label}"
    else:
        return
    raise InvalidArgument(
        f"This call would write {excess}, which is too much for one commit. Nothing was changed. Write fewer objects, or "
        "call it on objects.in_batches(), which commits in parts and can fail halfway."
    )
