"""Decodes some entries of many records, and skips the others.

msgspec does that in C. It only reads: msgpack writes the records, because msgspec accepts types that a save must refuse.
"""

import functools
from collections.abc import Callable
from operator import attrgetter
from typing import Any, Final

ABSENT: Final[Any] = sentinel("ABSENT")
"""Stands in a column for an entry that a record lacks."""


def decode_entries(array: bytes, names: tuple[str, ...]) -> dict[str, list[Any]] | None:
    """Return a column for each name from a msgpack array of maps; None if the array is something else."""
    decode, getters = _decoder(names)
    try:
        structs = decode(array)
    except ValueError, OverflowError, RecursionError:  # msgspec's own errors are ValueErrors
        return None
    return {name: list(map(getter, structs)) for name, getter in getters.items()}


@functools.lru_cache(maxsize=1024)
def _decoder(names: tuple[str, ...]) -> tuple[Callable[[bytes], list[Any]], dict[str, Callable[[Any], Any]]]:
    """Return a function that decodes the maps into structs, and for each name a function that reads it from a struct."""
    import msgspec  # a worker that needs no columns starts without it

    # The names need not be identifiers, so the attributes are numbered.
    names_by_attribute = {f"entry_{number}": name for number, name in enumerate(names)}
    fields = [(attribute, Any, ABSENT) for attribute in names_by_attribute]
    # The structs cannot be part of a cycle, so the garbage collector need not know them.
    struct = msgspec.defstruct("Entries", fields, rename=names_by_attribute, gc=False)
    decoder = msgspec.msgpack.Decoder(list[struct])  # type: ignore[valid-type]
    return decoder.decode, {name: attrgetter(attribute) for attribute, name in names_by_attribute.items()}
