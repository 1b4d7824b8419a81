"""Readable labels for the binary keys of ``key_layout.py``, for reports such as the slow log."""

import re
from collections.abc import Iterator
from typing import Final

from django_keyspace.exceptions import InvalidArgument
from django_keyspace.operations.ordered_encoding import read_ordered

_MODEL_KEY: Final = re.compile(r"([riusm])([^\0]+)\0(.*)", re.DOTALL)
_KINDS: Final = {"r": "", "i": " index", "u": " unique index", "s": " sequence", "m": " schema"}


def model_key_label(key: str) -> str | None:
    """Return a label such as ``model shop.player index score (7, 1)``, or None if the key is not shaped like a model's.

    Arguments:
        key: a stored key or the start of one, decoded with ``surrogateescape``.
    """
    match = _MODEL_KEY.fullmatch(key)
    if match is None:
        return None
    kind, model, rest = match.groups()
    label = f"model {model}{_KINDS[kind]}"
    if kind != "r" and rest:
        name, _, rest = rest.partition("\0")
        label += f" {name}"
    values = ", ".join(_values(rest.encode(errors="surrogateescape")))
    return f"{label} ({values})" if values else label


def _values(encoded: bytes) -> Iterator[str]:
    position = 0
    try:
        while position < len(encoded):
            value, position = read_ordered(encoded, position)
            yield repr(value) if isinstance(value, str) else str(value)
    except InvalidArgument:  # A truncated value is left out, because part of a session id could not be masked.
        yield "..."
