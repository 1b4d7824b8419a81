"""Pages of keys and links to keys. Neither a link nor a series of searches reveals a masked session id."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from django.core.signing import BadSignature, Signer
from django.http import Http404
from django.utils.crypto import constant_time_compare, salted_hmac

from django_keyspace.dashboard.masking import visible_part
from django_keyspace.management.keys import Keys
from django_keyspace.operations import AFTER
from django_keyspace.operations.range_scans import RangeScan

PAGE_KEYS: Final = 50
_SALT: Final = "django_keyspace.dashboard"


@dataclass(frozen=True, slots=True)
class Page:
    """Stored keys in order, with the cursors of the neighbouring pages. A cursor is empty if there is no such page."""

    keys: list[bytes]
    previous: str = ""
    next: str = ""


def reference(key: bytes) -> str:
    """Return the name of a key in URLs: hexadecimal digits, with a keyed hash in place of a masked part."""
    visible = visible_part(key)
    if visible == key:
        return key.hex()
    return f"{visible.hex()}.{salted_hmac(_SALT, key, algorithm='sha256').hexdigest()[:32]}"


def resolve(keys: Keys, name: str) -> bytes | None:
    """Return the key of a :func:`reference`, or None if it is masked and no longer exists. Raises ``Http404``."""
    visible = _visible_of(name)
    if "." not in name:
        return visible
    return next((key for key in _scan(keys, visible) if constant_time_compare(reference(key), name)), None)


def find_page(keys: Keys, stored: bytes, cursor: str = "", *, forward: bool = True) -> Page:
    """Return the keys with a stored prefix that come after a cursor, or before it. Raises ``Http404`` for an invalid cursor."""
    signer = Signer(salt=_SALT)
    start = b""
    if cursor:
        try:  # signed, because a freely chosen start would reveal an id by bisection
            name = signer.unsign(cursor)
        except BadSignature as error:
            raise Http404("This link to a page of keys is not valid. Search again.") from error
        start = resolve(keys, name) or _visible_of(name)
    # A prefix that ends inside a masked id matches nothing, or the id could be guessed letter by letter.
    candidates = _scan(keys, stored, start, forward)
    matches = (key for key in candidates if key == stored or visible_part(key).startswith(stored))
    found = list(islice(matches, PAGE_KEYS + 1))
    if not found:
        return Page([])
    shown = found[:PAGE_KEYS]
    has_more = len(found) > PAGE_KEYS
    behind = signer.sign(reference(shown[0])) if cursor else ""
    ahead = signer.sign(reference(shown[-1])) if has_more else ""
    return Page(shown, behind, ahead) if forward else Page(shown[::-1], ahead, behind)


def _visible_of(name: str) -> bytes:
    try:
        visible = bytes.fromhex(name.partition(".")[0])
    except ValueError:
        visible = b""
    if not visible and "." not in name:
        raise Http404("The URL does not name a key.")
    return visible


def _scan(keys: Keys, prefix: bytes, start: bytes = b"", forward: bool = True) -> Iterator[bytes]:
    scan = RangeScan(keys.database, prefix, start, AFTER if start else False, forward=forward)
    for call in scan:
        yield from scan.take(keys.target.engine.execute(*call))
