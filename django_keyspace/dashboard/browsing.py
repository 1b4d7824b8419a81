"""Pages of keys and links to keys, for the admin.

A key may contain a session id, which is a credential. The admin masks it, and shows only the key's *visible part*, up
to the mask. Neither a link nor a series of searches may reveal the rest. So a URL names a key by a *reference*, with a
hash in place of the masked part. A *cursor* is the signed reference of the key at which a page has ended.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from django.core.signing import BadSignature, Signer
from django.http import Http404
from django.utils.crypto import constant_time_compare, salted_hmac

from django_keyspace.dashboard.masking import visible_part
from django_keyspace.operations import AFTER
from django_keyspace.operations.range_scans import RangeScan
from django_keyspace.tools.records.keys import Keys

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
    visible = _visible_part_of_reference(name)
    if "." not in name:
        return visible
    return next((key for key in _scan_keys(keys, visible) if constant_time_compare(reference(key), name)), None)


def find_page(keys: Keys, stored_prefix: bytes, cursor: str = "", *, forward: bool = True) -> Page:
    """Return the page of keys with a prefix that follows a cursor, or that precedes it unless ``forward`` is true.

    ``stored_prefix`` is the prefix as the store has it. Without a cursor, this is the first page. Raises ``Http404``
    for an invalid cursor.
    """
    signer = Signer(salt=_SALT)
    start_key = b""
    if cursor:
        # Cursors are signed, because a user who could start a page at any key could find a masked id by bisection.
        try:
            key_reference = signer.unsign(cursor)
        except BadSignature as error:
            raise Http404("This link to a page of keys is not valid. Search again.") from error
        # If a masked key no longer exists, continue from its visible part.
        start_key = resolve(keys, key_reference) or _visible_part_of_reference(key_reference)
    # A prefix that ends inside a masked id matches nothing, or the id could be guessed letter by letter.
    candidates = _scan_keys(keys, stored_prefix, start_key, forward)
    matches = (key for key in candidates if key == stored_prefix or visible_part(key).startswith(stored_prefix))
    # One more key than a page holds tells whether another page follows.
    matching_keys = list(islice(matches, PAGE_KEYS + 1))
    if not matching_keys:
        return Page([])
    page_keys = matching_keys[:PAGE_KEYS]
    has_more = len(matching_keys) > PAGE_KEYS
    cursor_behind = signer.sign(reference(page_keys[0])) if cursor else ""
    cursor_ahead = signer.sign(reference(page_keys[-1])) if has_more else ""
    # A page is shown in ascending order, with the cursors of the previous and the next page.
    return (
        Page(page_keys, cursor_behind, cursor_ahead) if forward else Page(page_keys[::-1], cursor_ahead, cursor_behind)
    )


def _visible_part_of_reference(name: str) -> bytes:
    try:
        visible = bytes.fromhex(name.partition(".")[0])
    except ValueError:
        visible = b""
    if not visible and "." not in name:
        raise Http404("The URL does not name a key.")
    return visible


def _scan_keys(keys: Keys, prefix: bytes, start: bytes = b"", forward: bool = True) -> Iterator[bytes]:
    scan = RangeScan(keys.database, prefix, start, AFTER if start else False, forward=forward)
    for call in scan:
        yield from scan.take(keys.target.engine.execute(*call))
