"""Detects long-lived read transactions, which make the store's file grow.

This package's reads take microseconds. But a process that is paused during a read (a debugger, SIGSTOP, a paused container)
keeps its transaction open until it resumes.
"""

import logging
import os
from typing import Final

logger = logging.getLogger("django_keyspace.store")

OLD_S: Final = 60.0
"""Read transactions that stay open longer than this are logged."""


class ReaderWatch:
    """Checks LMDB's reader table periodically.

    Arguments:
        path: the store's folder, for the log.

    Attributes:
        oldest_s: the observed age of the oldest read transaction; 0 if there is none.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._first_seen_s: dict[tuple[str, str, str], float] = {}
        self._logged_readers: set[tuple[str, str, str]] = set()
        self.oldest_s = 0.0

    def check(self, table: str, last_transaction: int, now_s: float, *, is_copying: bool = False) -> None:
        """Check the reader table, and log transactions that have become too old.

        Arguments:
            table: as LMDB prints it: process, thread and transaction of each slot.
            last_transaction: id of the last commit. A reader of that state does not prevent page reuse.
            now_s: the monotonic clock.
            is_copying: this process is making a snapshot or a backup, whose read may take minutes.
        """
        first_seen_s = {}
        for line in table.splitlines()[1:]:
            process, thread, transaction = line.split()
            if is_copying and process == str(os.getpid()):
                continue
            # LMDB prints a dash for a slot without a transaction.
            if transaction.isdigit() and int(transaction) < last_transaction:
                reader = process, thread, transaction
                first_seen_s[reader] = self._first_seen_s.get(reader, now_s)
        self._first_seen_s = first_seen_s
        self._logged_readers &= first_seen_s.keys()
        self.oldest_s = now_s - min(first_seen_s.values(), default=now_s)
        for reader, since_s in first_seen_s.items():
            if now_s - since_s >= OLD_S and reader not in self._logged_readers:
                self._logged_readers.add(reader)
                logger.warning(
                    "Process %s has been reading an old state of %s for %d s. The data file grows with each write "
                    "until that read ends. Check whether the process is paused.",
                    reader[0],
                    self._path,
                    now_s - since_s,
                )
