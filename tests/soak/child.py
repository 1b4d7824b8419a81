"""A site process that uses a folder: runs its parent's requests while signal handlers raise and write.

Run as ``python -m tests.soak.child FOLDER``. Requests and answers are pickles on its standard input and output.
"""

import faulthandler
import os
import pickle
import signal
import struct
import sys
from typing import Any, NoReturn

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.operations import WRITES
from django_keyspace.store import StoreOptions, open_store
from django_keyspace.store.records.record import payload_of

OPTIONS = StoreOptions(durability="none", max_bytes=8 * 2**20, lock_wait_ms=2000)
INNER = b"inner"
"""The counter of what signal handlers have written."""


def send(descriptor: int, message: Any) -> None:
    """Write a message. Not through a buffered file, which may lose some of it when a signal comes."""
    data = pickle.dumps(message)
    rest = memoryview(struct.pack("<I", len(data)) + data)
    while rest:
        rest = rest[os.write(descriptor, rest) :]


def receive(descriptor: int) -> Any:
    """Read a message. Raises EOFError if there is none."""
    (size,) = struct.unpack("<I", _read(descriptor, 4))
    return pickle.loads(_read(descriptor, size))


def _read(descriptor: int, size: int) -> bytes:
    data = b""
    while len(data) < size:
        more = os.read(descriptor, size - len(data))
        if not more:
            raise EOFError
        data += more
    return data


class Interrupted(BaseException):
    """A time limit, or Ctrl-C."""


class Child:
    """One process."""

    def __init__(self, folder: str) -> None:
        self.store = open_store(folder, OPTIONS)
        self.is_busy = False
        self.inner = 0

    def interrupt(self, *_: object) -> None:
        """Raise in the middle of an operation."""
        if self.is_busy:
            self.is_busy = False
            raise Interrupted

    def write_within(self, *_: object) -> None:
        """Write in the middle of whatever runs."""
        try:
            number = self.store.write("incr", 0, INNER, 1, 0, None, 0)
            record = self.store.read("get", 0, INNER)
        except KeyspaceError:
            return
        if record is None or int(payload_of(record)) < number:
            raise SystemExit(f"A write within another one is not there: {number}, {record!r}")
        self.inner += 1

    def answer(self, call: tuple[Any, ...]) -> tuple[str, Any]:
        """Do an operation: a word for what came of it, and its result."""
        do = self.store.write if call[0] in WRITES else self.store.read
        try:
            self.is_busy = True
            result = do(*call)
            self.is_busy = False
        except Interrupted:
            return "interrupted", None
        except KeyspaceError as error:
            self.is_busy = False
            return "refused", f"{type(error).__name__}: {error}"
        return "ok", result

    def serve(self) -> None:
        """Answer until the input ends; then leave as a process does that ends normally."""
        signal.signal(signal.SIGUSR1, self.write_within)
        signal.signal(signal.SIGUSR2, self.interrupt)
        send(1, ("ready", None, 0))
        while True:
            try:
                call = receive(0)
            except EOFError:
                return
            word, result = self.answer(call)
            send(1, (word, result, self.inner))


def main() -> NoReturn:
    faulthandler.enable()  # its parent aborts a process that is stuck
    Child(sys.argv[1]).serve()
    sys.exit(0)


if __name__ == "__main__":
    main()
