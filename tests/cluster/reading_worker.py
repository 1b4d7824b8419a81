"""A worker of whichever release is on its path: ``python -P reading_worker.py LOCATION BOARD NUMBER``.

Each worker counts in a key of its own, and notes each acknowledged count in the *board*, a file that all of them share.
A read of any worker's key must return at least the count that the board had before the read.

It answers each line of its standard input with its statistics as JSON, and prints them once more when the input ends.
It imports only the package.
"""

import json
import mmap
import sys
import threading
import time
from typing import Any

from django.conf import settings

from django_keyspace.exceptions import KeyspaceError

READS_PER_WRITE = 400
"""Enough for a key to become popular between two writes."""
PAUSE_S = 0.001


class CountingEngine:
    """Counts the calls that go to the nodes."""

    def __init__(self, engine: Any) -> None:
        self._engine = engine
        self.calls = 0

    def execute(self, *call: Any) -> Any:
        self.calls += 1
        return self._engine.execute(*call)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._engine, name)


class Worker:
    def __init__(self, location: str, board: memoryview, number: int) -> None:
        from django_keyspace.backend import KeyspaceCache

        options = {"timeout_ms": 60_000, "leader_timeout_ms": 60_000}
        self._cache = KeyspaceCache(location, {"TIMEOUT": None, "OPTIONS": options})
        self._board = board
        self._number = number
        outer_engine = self._cache._alias_state.pending.engine
        self._nodes = outer_engine.engine = CountingEngine(outer_engine.engine)
        self.statistics: dict[str, Any] = {"writes": 0, "reads": 0, "from_memory": 0, "errors": []}

    def write(self) -> None:
        expected = self.statistics["writes"] + 1
        count = self._cache.incr(f"count:{self._number}", default=0)
        self.statistics["writes"] = self._board[self._number] = count
        if count != expected:
            self.statistics["errors"].append(f"write {expected} was answered with {count}")

    def read(self, writer: int) -> None:
        acknowledged = self._board[writer]
        calls_before = self._nodes.calls
        count = self._cache.get(f"count:{writer}", 0)
        self.statistics["reads"] += 1
        self.statistics["from_memory"] += self._nodes.calls == calls_before
        if count < acknowledged:
            self.statistics["errors"].append(f"read {count} after worker {writer} had written {acknowledged}")

    def run(self, stop: threading.Event) -> None:
        step = 0
        while not stop.is_set():
            try:
                if step % READS_PER_WRITE == 0:
                    self.write()
                self.read(step % len(self._board))
            except KeyspaceError as error:
                self.statistics["errors"].append(f"{type(error).__name__}: {error}")
            step += 1
            time.sleep(PAUSE_S)


def main() -> None:
    location, board_path, number = sys.argv[1:]
    settings.configure(SECRET_KEY="x" * 50)
    with open(board_path, "r+b") as file:
        board = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
    worker = Worker(location, board, int(number))
    stop = threading.Event()
    thread = threading.Thread(target=worker.run, args=(stop,))
    thread.start()
    for _ in sys.stdin:
        print(json.dumps(worker.statistics), flush=True)
    stop.set()
    thread.join()
    print(json.dumps(worker.statistics), flush=True)


if __name__ == "__main__":
    main()
