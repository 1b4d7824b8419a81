"""The small mapped file through which a supervisor and one of its children talk, without a system call or the child's GIL.

A replaced child may run another release than its supervisor, so the layout is a format:

    byte 0        the number of the format
    byte 1        1 once the supervisor asks the child to stop
    byte 2        the child's :class:`Phase`
    bytes 3-258   two claims, each a token and a task's key as Pascal strings of 17 and 111 bytes
    after that    the stacks that the child's watchdog has written

The supervisor may read a claim that is half written. Its token then matches no task, so nothing comes of it.
"""

import mmap
import os
import struct
import subprocess
from collections.abc import Sequence
from enum import IntEnum
from itertools import batched
from typing import IO, Final, Self

from django_keyspace._platform.supervision import (
    die_with_parent,
    inheritable_number,
    inherited_descriptor,
    nameless_file,
    start_python,
)
from django_keyspace.exceptions import ConfigurationError

VARIABLE: Final = "KEYSPACE_WORKER_SLOT"
"""The environment variable that makes a process a child. It has the supervisor's process id and the file's number."""

_FORMAT: Final = 1
_FORMAT_AT: Final = 0
_STOP_AT: Final = 1
_PHASE_AT: Final = 2
_CLAIMS_AT: Final = 3
_CLAIMS_MAX: Final = 2
"""One commit ends an attempt and begins the next."""
_CLAIMS: Final = struct.Struct("17p111p" * _CLAIMS_MAX)
_SIZE_BYTES: Final = _CLAIMS_AT + _CLAIMS.size

type NotedClaim = tuple[str, bytes]
"""The token of a claim, and the key of its task."""


class Phase(IntEnum):
    """How far a child has come."""

    STARTING = 0
    WORKING = 1
    RETIRED = 2
    """It exits to be replaced, or because it was asked to."""
    DRAINED = 3
    """It exits because no task is due, with ``--batch``."""
    BROKEN = 4
    """It exits with an error that no task has raised."""


class Slot:
    """One end of the file. The file has no name, so a killed process leaves nothing behind."""

    def __init__(self, file: IO[bytes]) -> None:
        self.file = file
        self._map = mmap.mmap(file.fileno(), _SIZE_BYTES)
        # The watchdog writes at the file's offset, which mapping resets on Windows.
        file.seek(_SIZE_BYTES)

    @classmethod
    def create(cls) -> Self:
        """Return a supervisor's end of a new file."""
        file = nameless_file()
        file.write(bytes([_FORMAT]).ljust(_SIZE_BYTES, b"\0"))
        return cls(file)

    def start_child(self, arguments: Sequence[str]) -> subprocess.Popen[bytes]:
        """Start Python with some arguments, and give it the other end."""
        return start_python(arguments, {VARIABLE: f"{os.getpid()}:{inheritable_number(self.file)}"}, self.file)

    @classmethod
    def inherit(cls) -> Self | None:
        """Return a child's end, and tie this process's life to its supervisor's. Returns None if it is no child."""
        # Removed, so that a worker which a task starts does not take itself for a child.
        text = os.environ.pop(VARIABLE, None)
        if text is None:
            return None
        supervisor_id, number = map(int, text.split(":"))
        die_with_parent(supervisor_id)
        slot = cls(open(inherited_descriptor(number), "r+b", buffering=0, closefd=False))  # noqa: SIM115 - until the exit
        if slot._map[_FORMAT_AT] != _FORMAT:
            raise ConfigurationError("The supervisor runs another release of django-keyspace. Restart keyspace_worker.")
        return slot

    @property
    def is_stop_requested(self) -> bool:
        return bool(self._map[_STOP_AT])

    def request_stop(self) -> None:
        self._map[_STOP_AT] = 1

    @property
    def phase(self) -> int:
        return self._map[_PHASE_AT]

    def enter(self, phase: Phase) -> None:
        self._map[_PHASE_AT] = phase

    def claims(self) -> list[NotedClaim]:
        """Return the claims that the child has stored, or is about to store."""
        fields = _CLAIMS.unpack(self._map[_CLAIMS_AT:])
        return [(token.decode("latin-1"), key) for token, key in batched(fields, 2, strict=True) if key]

    def note_claims(self, claims: Sequence[NotedClaim]) -> None:
        fields = [field for token, key in claims for field in (token.encode(), key)]
        fields += [b"", b""] * (_CLAIMS_MAX - len(claims))
        self._map[_CLAIMS_AT:] = _CLAIMS.pack(*fields)

    def stacks(self) -> str:
        """Return what the watchdog has written, if anything. The child must have ended."""
        self.file.seek(_SIZE_BYTES)
        return self.file.read().decode(errors="replace").replace("\r\n", "\n")

    def close(self) -> None:
        self._map.close()
        self.file.close()
