"""Protects an earlier backup or dump from that of a new store. After a loss, it may be the only copy of the data."""

from typing import Final

NEW: Final = ".new"
"""The suffix of a copy that must not replace the earlier one."""
OLD: Final = ".old"
"""The suffix under which the earlier copy is kept otherwise."""


def has_far_less(new_count: int, earlier_count: int) -> bool:
    """Return whether a new store has at most half the records of the earlier copy: too few for a restore or a move."""
    return earlier_count > 0 and new_count <= earlier_count / 2


def kept_sentence(store: str, noun: str, earlier: str, new: str) -> str:
    """Return the error for a ``backup`` or ``dump`` that has not replaced the earlier one."""
    return (
        f"{store} is a new store, and holds far less than {earlier}, so that {noun} was kept. Check the "
        f"location and the volume, or restore it. If the loss is intended, move {new} over it."
    )


def moved_sentence(store: str, noun: str, old: str) -> str:
    """Return the warning for an earlier ``backup`` or ``dump`` that was set aside."""
    return f"{store} is not the store of the earlier {noun}, which was kept as {old}."
