"""Hides sessions and their ids from the admin's pages.

A session id is a credential: anyone who sees it can log in as that visitor.
"""

import re
from typing import Final

from django_keyspace.backend.arguments.session_keys import session_prefixes
from django_keyspace.tools.output.tables import plain

MASK: Final = "*" * 8
_VISIBLE: Final = 4
"""Characters of an id that stay readable, to tell sessions apart."""
_ID: Final = re.compile(r"[a-z0-9]{32}(?![a-z0-9])")
_HEX_DIGITS: Final = frozenset("0123456789abcdef")
_DISTINCT_MIN: Final = 10
"""A random id has about 21 different characters."""


def mask(text: str) -> str:
    """Mask what follows a session engine's key prefix, and anything shaped like Django's ids, as in ``cart:<id>``."""
    prefixes = "|".join(map(re.escape, session_prefixes()))
    return _ID.sub(_mask_id, re.sub(rf"((?>{prefixes})[\w-]{{{_VISIBLE}}})[\w-]+", rf"\1{MASK}", text))


def is_session(stored_key: bytes) -> bool:
    """Return whether a stored key has a session engine's prefix."""
    return any(prefix.encode() in stored_key for prefix in session_prefixes())


def _mask_id(match: re.Match[str]) -> str:
    characters = set(match[0])
    is_id = len(characters) >= _DISTINCT_MIN and not characters <= _HEX_DIGITS  # not a hash or a UUID
    return match[0][:_VISIBLE] + MASK if is_id else match[0]


def display(text: str, characters_max: int | None = None) -> str:
    """Return stored text for a template: masked, printable, shortened, and never marked as safe HTML."""
    text = plain(mask(text))
    return text if characters_max is None or len(text) <= characters_max else f"{text[:characters_max]}..."


def visible_part(key: bytes) -> bytes:
    """Return a stored key up to its first masked character."""
    text = key.decode("latin-1")
    masked = mask(text)
    return key if masked == text else key[: masked.index(MASK)]
