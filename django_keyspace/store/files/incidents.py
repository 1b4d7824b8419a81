"""Counts the refused writes and the damage that any process of a folder has met, for alerts.

A process's own counters would not do, because each scrape may reach another worker. The first scrape creates the file.
It is then overwritten in place, so counting needs no room on a full disk.
"""

import os
import struct
from typing import Final, Literal

from django_keyspace._platform import NO_FOLLOW, open_file
from django_keyspace.store.files.file_ownership import create_file, ignore_os_errors

INCIDENTS_FILE: Final = "keyspace.incidents"
_FORMAT: Final = 1
_NAMES: Final = ("no_space", "damaged")
_CONTENT: Final = struct.Struct("<QQQ")
"""The format, and a count for each name."""


def count(folder: str, name: Literal["no_space", "damaged"]) -> None:
    """Add one to a count, if the folder is watched. The caller holds the writer lock."""
    path = os.path.join(folder, INCIDENTS_FILE)
    with ignore_os_errors(), open(open_file(path, os.O_RDWR | NO_FOLLOW), "r+b", buffering=0) as file:
        counts = _parse(file.read(_CONTENT.size))
        counts[name] += 1
        file.seek(0)
        file.write(_CONTENT.pack(_FORMAT, *counts.values()))


def watch(folder: str) -> dict[str, int]:
    """Return the counts by name. The first call starts the counting."""
    path = os.path.join(folder, INCIDENTS_FILE)
    content = b""
    with ignore_os_errors(), open(create_file(path, os.O_RDWR | os.O_CREAT | NO_FOLLOW), "r+b", buffering=0) as file:
        if not (content := file.read(_CONTENT.size)):
            file.write(_CONTENT.pack(_FORMAT, 0, 0))
    return _parse(content)


def _parse(content: bytes) -> dict[str, int]:
    version, *counts = _CONTENT.unpack(content.ljust(_CONTENT.size, b"\0"))
    return dict(zip(_NAMES, counts, strict=True)) if version == _FORMAT else dict.fromkeys(_NAMES, 0)
