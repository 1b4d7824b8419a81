"""A store's fill and hit ratio, once a minute for a day, for charts.

A small file beside the data holds it, as binary *lines* of a fixed size, each with the numbers of :data:`FIELDS`. Any process
that has written to the store adds a line when the last one is a minute old. Nothing depends on the file: a missing or damaged
one is an empty history.
"""

from __future__ import annotations

import contextlib
import os
import struct
from time import monotonic, time_ns
from typing import TYPE_CHECKING, Any, Final

from django_keyspace._platform import replace_file
from django_keyspace.store.files.file_ownership import create_file

if TYPE_CHECKING:
    from django_keyspace.store.stats.interfaces import LimitedStore

HISTORY_FILE: Final = "keyspace.history"
INTERVAL_S: Final = 60.0
KEPT: Final = 1_440
FIELDS: Final = ("at_ms", "used_bytes", "max_bytes", "records", "hits", "misses", "evicted")
_LINE: Final = struct.Struct(f"<{len(FIELDS)}Q")


class History:
    """Records the history of one store.

    Arguments:
        store: an open store.
    """

    def __init__(self, store: LimitedStore) -> None:
        self._store = store
        self._next_due_s = monotonic()

    def note_if_due(self) -> None:
        """Add a line, unless this or another process has done so within the last minute."""
        now_s = monotonic()
        if now_s < self._next_due_s:
            return
        path = os.path.join(self._store.path, HISTORY_FILE)
        with contextlib.suppress(OSError):
            # The file's modification time tells when any process last added a line.
            age_s = time_ns() / 1e9 - os.stat(path).st_mtime
            if 0 <= age_s < INTERVAL_S:
                self._next_due_s = now_s + INTERVAL_S - age_s
                return
        self._next_due_s = now_s + INTERVAL_S
        add(self._store.path, self._store.read("status"))


def add(folder: str, status: dict[str, Any]) -> None:
    """Add a line to the history of a folder. Errors are ignored.

    Arguments:
        folder: the store's folder.
        status: the result of the operation ``status``.
    """
    now_ms = time_ns() // 1_000_000
    numbers = [int(status.get(name) or 0) for name in FIELDS[1:]]
    line = _LINE.pack(now_ms, *numbers)
    path = os.path.join(folder, HISTORY_FILE)
    with contextlib.suppress(OSError):
        # The file may grow to twice the lines that are needed, so that it is rewritten only once a day.
        if os.path.exists(path) and os.path.getsize(path) >= 2 * KEPT * _LINE.size:
            _drop_old_lines(path)
        descriptor = create_file(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        try:
            os.write(descriptor, line)
        finally:
            os.close(descriptor)


def _drop_old_lines(path: str) -> None:
    """Replace the file with one that has only its latest ``KEPT`` lines."""
    with open(path, "rb") as file:
        file.seek(-KEPT * _LINE.size, os.SEEK_END)
        latest_lines = file.read()
    descriptor = create_file(f"{path}.new", os.O_WRONLY | os.O_TRUNC | os.O_CREAT, for_path=path)
    try:
        os.write(descriptor, latest_lines)
    finally:
        os.close(descriptor)
    replace_file(f"{path}.new", path)


def read(folder: str) -> list[dict[str, int]]:
    """Return the history of a folder, oldest first."""
    try:
        with open(os.path.join(folder, HISTORY_FILE), "rb") as file:
            data = file.read()
    except OSError:
        return []
    end = len(data) - len(data) % _LINE.size  # without an incomplete last line
    start = max(end - KEPT * _LINE.size, 0)
    data = data[start:end]
    return [dict(zip(FIELDS, line, strict=True)) for line in _LINE.iter_unpack(data)]
