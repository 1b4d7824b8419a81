"""Decompresses what django-redis' compressors and the clients of memcached produce, up to a limit.

The bytes may be a visitor's upload, of which a few hundred kilobytes can expand to gigabytes.
"""

import io
import logging
import zlib
from importlib import import_module
from types import ModuleType
from typing import Final, NamedTuple

logger = logging.getLogger("django_keyspace.import")

_PIECE_BYTES: Final = 256 * 1024
_LIBRARIES: Final = {
    b"\x78": "zlib",
    b"\x1f\x8b": "gzip",
    b"BZh": "bz2",
    b"\xfd7zXZ\0": "lzma",
    b"\x04\x22\x4d\x18": "lz4.frame",
    b"\x28\xb5\x2f\xfd": "compression.zstd",
}
"""The magic bytes of each format, with the module that can read it."""


class Content(NamedTuple):
    """What some bytes hold.

    Attributes:
        data: the decompressed bytes, or the original ones if they are not compressed.
        is_whole: False if decompression stopped at the limit, so that ``data`` is only the beginning.
    """

    data: bytes
    is_whole: bool = True


def decompress(payload: bytes, limit_bytes: int) -> Content:
    """Decompress bytes that begin like a known format. Other bytes, and damaged ones, are returned unchanged."""
    library = _installed(_library_for(payload))
    if library is None:
        return Content(payload)
    try:
        if library is zlib:
            return _read_zlib(payload, limit_bytes)
        return _read_as_file(library, payload, limit_bytes)
    except Exception as error:  # each library has its own exception types
        logger.debug("A value looks compressed, but cannot be decompressed: %r", error)
        return Content(payload)


def lacks_library(payload: bytes) -> bool:
    """Return whether bytes begin like a format whose library is not installed."""
    name = _library_for(payload)
    return name is not None and _installed(name) is None


def _library_for(payload: bytes) -> str | None:
    for magic, name in _LIBRARIES.items():
        if payload.startswith(magic):
            return name
    return None


def _installed(name: str | None) -> ModuleType | None:
    if name is None:
        return None
    try:
        return import_module(name)
    except ImportError:  # lz4 is an extra, and Python can be built without the others
        return None


def _read_zlib(payload: bytes, limit_bytes: int) -> Content:
    inflater = zlib.decompressobj()
    data = inflater.decompress(payload, limit_bytes + 1)
    if len(data) > limit_bytes:
        return Content(data[:_PIECE_BYTES], is_whole=False)
    if not inflater.eof:
        raise EOFError("the data is cut short")
    return Content(data)


def _read_as_file(library: ModuleType, payload: bytes, limit_bytes: int) -> Content:
    """Read through the module's ``open``, which is the one bounded interface that all of them share."""
    output = io.BytesIO()
    with library.open(io.BytesIO(payload), "rb") as file:
        while piece := file.read(_PIECE_BYTES):
            output.write(piece)
            if output.tell() > limit_bytes:
                output.truncate(_PIECE_BYTES)
                return Content(output.getvalue(), is_whole=False)
    return Content(output.getvalue())
