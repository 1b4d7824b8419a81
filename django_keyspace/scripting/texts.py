"""Codecs, checksums and regular expressions for Kyoto Tycoon and Tokyo Tyrant scripts."""

import binascii
import bz2
import hashlib
import html
import re
import zlib
from base64 import b64decode, b64encode
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from django_keyspace.exceptions import InvalidArgument, ScriptLimit
from django_keyspace.store.reads.search import compile_for_texts
from django_keyspace.store.replies import ReplyBudget

TEXT_BYTES_MAX: Final = 16 * 2**20
# The values of wbits that select each of zlib's formats.
_RAW = -15
_ZLIB = 15
_GZIP = 31


def _too_long(limit_bytes: float) -> ScriptLimit:
    return ScriptLimit(f"The text takes more than {limit_bytes:,} bytes. Nothing was changed.")


def _compress(form: int) -> Callable[[bytes], bytes]:
    return lambda text: zlib.compress(text, wbits=form)


def _decompress(make_decoder: Callable[[], Any]) -> Callable[[bytes], bytes]:
    """Return a function that decompresses a text with a new decoder, up to ``TEXT_BYTES_MAX``."""

    def decompress(text: bytes) -> bytes:
        decoder = make_decoder()
        data: bytes = decoder.decompress(text, TEXT_BYTES_MAX)
        # The decoder has stopped early: either at the limit, or because the input is truncated.
        if not decoder.eof:
            if len(data) >= TEXT_BYTES_MAX:
                raise _too_long(TEXT_BYTES_MAX)
            raise ValueError
        return data

    return decompress


def _unquoted_html(text: bytes) -> bytes:
    return html.unescape(text.decode(errors="surrogateescape")).encode(errors="surrogateescape")


_ENTITIES: Final[dict[bytes, bytes]] = {b"&": b"&amp;", b"<": b"&lt;", b">": b"&gt;", b'"': b"&quot;"}
_CODECS: Final[dict[str, Callable[[bytes], bytes]]] = {
    "url": lambda text: quote_from_bytes(text, "").encode(),
    "~url": lambda text: unquote_to_bytes(text.replace(b"+", b" ")),
    "base": b64encode,
    "~base": b64decode,
    "hex": binascii.hexlify,
    "~hex": binascii.unhexlify,
    "zlib": _compress(_RAW),
    "~zlib": _decompress(lambda: zlib.decompressobj(_RAW)),
    "deflate": _compress(_ZLIB),
    "~deflate": _decompress(lambda: zlib.decompressobj(_ZLIB)),
    "gzip": _compress(_GZIP),
    "~gzip": _decompress(lambda: zlib.decompressobj(_GZIP)),
    "bzip": bz2.compress,
    "~bzip": _decompress(bz2.BZ2Decompressor),
    "xml": lambda text: re.sub(rb"[&<>\"]", lambda found: _ENTITIES[found[0]], text),
    "~xml": _unquoted_html,
}


def codec(mode: str, text: bytes) -> bytes:
    """Encode a text, or decode it if the mode begins with ``~``.

    Raises:
        InvalidArgument: the mode is unknown, or the text is not valid for it.
    """
    if mode not in _CODECS:
        raise InvalidArgument(f"there is no codec {mode!r:.20}; choose from {', '.join(_CODECS)}")
    try:
        return _CODECS[mode](text)
    except (ValueError, OSError, EOFError, zlib.error) as error:
        raise InvalidArgument(f"the text cannot be decoded by {mode}") from error


def digest(mode: str, text: bytes) -> bytes | int:
    """Return the checksum of a text. Raises :class:`InvalidArgument` for an unknown mode."""
    if mode == "crc32":
        return zlib.crc32(text)
    if mode not in ("md5", "md5raw"):
        raise InvalidArgument(f"there is no checksum {mode!r:.20}; choose from md5, md5raw and crc32")
    md5 = hashlib.md5(text, usedforsecurity=False)
    return md5.digest() if mode == "md5raw" else md5.hexdigest().encode()


@lru_cache(maxsize=128)
def _compiled(pattern: bytes) -> Any:
    """Compile a pattern. A leading star makes it case-insensitive."""
    return compile_for_texts(b"(?i:" + pattern[1:] + b")" if pattern.startswith(b"*") else pattern)


def is_found(text: bytes, pattern: bytes) -> bool:
    """Return whether a regular expression (RE2) is found in a text."""
    return _compiled(pattern).search(text) is not None


def replaced(text: bytes, pattern: bytes, other: bytes) -> bytes:
    """Replace all matches of a regular expression.

    Arguments:
        other: ``&`` stands for what was found, ``\\1`` to ``\\9`` for its groups, and a backslash before any other character
            for this character.
    """
    parts = re.findall(rb"\\[1-9]|\\.|&|[^\\&]+", other, re.DOTALL)
    budget = ReplyBudget(4 * TEXT_BYTES_MAX, _too_long)

    def expand(match: Any) -> bytes:
        return b"".join(budget.collect(_expand_part(match, part) for part in parts))

    result: bytes = _compiled(pattern).sub(expand, text)
    return result


def _expand_part(match: Any, part: bytes) -> bytes:
    """Return what one part of a replacement stands for: the match, a group, an escaped character or itself."""
    if part == b"&":
        return bytes(match.group(0))
    if part[:1] != b"\\":
        return part
    if not part[1:].isdigit():
        return part[1:]
    group_number = int(part[1:])
    if group_number > len(match.groups()):
        return b""
    return bytes(match.group(group_number) or b"")
