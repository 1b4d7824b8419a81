"""Makes the error of a call that writes in parts say how far the call has got."""

import re
from typing import Final, Self

from django_keyspace.exceptions import KeyspaceError

_NO_EFFECT: Final = re.compile(r" Nothing was (read or )?(written|changed|done|sent|imported)\.")


def cause_of(message: str) -> str:
    """Return an error's message without the sentence that says that the call had no effect."""
    return _NO_EFFECT.sub("", message)


class PartialWrite:
    """Counts the items of finished parts. An error that leaves the ``with`` block names them instead of denying any effect.

    The error keeps its class, since that tells callers the cause. Nested blocks with the same ``items`` add up.

    Arguments:
        items: what is counted, such as ``"Keys deleted"``.

    Attributes:
        done: the number of items so far.
    """

    __slots__ = ("_items", "done")

    def __init__(self, items: str) -> None:
        self._items = items
        self.done = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self.done and isinstance(error, KeyspaceError):
            cause, counts = vars(error).setdefault("_partial_write", (cause_of(str(error)), {}))
            counts[self._items] = counts.get(self._items, 0) + self.done
            effects = [f"{items} before this error: {number:,}." for items, number in counts.items()]
            error.args = (" ".join([cause, *effects]), *error.args[1:])
