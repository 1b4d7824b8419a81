"""The mark: a synced file which says that this member may hold entries that only its tail file has (rules 68, 77, 78).

The mark has the machine's boot id, and the seed of the tail's checksums. A member that starts with it either *takes the
tail back* into its journal, or is *unsure* what it has lost:

=========================  ===========================================================================================
no mark                    sure
a mark of this boot        the tail is complete: sure once the journal has its entries, and unsure if that fails
a mark of another boot     the tail may have lost any part: unsure
=========================  ===========================================================================================

Release 0.20.0 would ignore a mark. So ``node.json`` has a format that it refuses, from the first mark until a clean stop
leaves none.
"""

import json
import logging
from contextlib import closing, suppress
from typing import Final

from django_keyspace.exceptions import DiskFailed, NoSpace
from django_keyspace.node.io.disk import Disk, read_file, replace_file
from django_keyspace.node.journal import Batch, Journal
from django_keyspace.node.journal.tail import Tail, entries_after
from django_keyspace.node.state.identity import set_may_be_marked

logger = logging.getLogger("django_keyspace.node")

MARK_FILE: Final = "mark.json"
TAIL_FILE: Final = "tail"
TAILS_PER_SEGMENT: Final = 4
"""The tail's size follows that of the journal's files, which are smaller on a small disk."""


class Mark:
    """A member's mark and tail file. Call :meth:`recover` first, and all methods on the thread that writes the journal.

    Arguments:
        disk: the node's disk.
        journal: its journal.
        boot_id: this boot of the machine; empty if the system reports none.

    Attributes:
        is_sure: whether :meth:`recover` has left the journal with all that this member ever held.
        tail_bytes: the size of the tail file.
    """

    def __init__(self, disk: Disk, journal: Journal, boot_id: str) -> None:
        self._disk = disk
        self._journal = journal
        self._tail: Tail | None = None
        self.boot_id = boot_id
        self.tail_bytes = journal.segment_bytes // TAILS_PER_SEGMENT
        self.is_sure = False

    def create(self, seed: int) -> Tail:
        """Create an empty tail, and sync a mark. The journal must have all entries of an earlier tail.

        Raises:
            NoSpace, DiskFailed: a write failed, so the member must hold nothing.
        """
        self.remove()
        set_may_be_marked(self._disk, may_be_marked=True)
        tail = self._tail = Tail(self._disk.create(TAIL_FILE, self.tail_bytes), self.tail_bytes, seed)
        replace_file(self._disk, MARK_FILE, json.dumps({"boot_id": self.boot_id, "seed": seed}).encode() + b"\n")
        return tail

    def remove(self) -> None:
        """Remove the mark and the tail, which this member no longer needs. Raises as :meth:`create` does."""
        self.close_tail()
        disk = self._disk
        if disk.exists(MARK_FILE):
            disk.remove(MARK_FILE)
            disk.sync_folder()
        disk.remove(TAIL_FILE)

    def recover(self) -> None:
        """Take the tail back if that is possible, and set :attr:`is_sure`. An unsure member keeps its mark.

        Raises:
            DiskFailed: the journal or the mark cannot be used.
        """
        self.close_tail()
        self.is_sure = not self._disk.exists(MARK_FILE) or self._take_tail_back()
        if self.is_sure:
            with suppress(NoSpace):  # the next start finds that the journal has the whole tail
                self.remove()

    def close(self) -> None:
        """At a clean stop, take the tail back, and let the previous release open the folder if no mark remains."""
        self.recover()
        if not self._disk.exists(MARK_FILE):
            with suppress(NoSpace):
                set_may_be_marked(self._disk, may_be_marked=False)

    def close_tail(self) -> None:
        """Close the tail file, and change nothing."""
        if self._tail is not None:
            self._tail.close()
            self._tail = None

    def _take_tail_back(self) -> bool:
        """Append the tail's entries to the journal. Returns False if some may be lost."""
        seed = self._seed_of_this_boot()
        if seed is None:
            logger.warning("The machine was restarted during cache writes, so this node may have lost the last ones.")
            return False
        journal = self._journal
        last_index = journal.last_index()
        try:
            content = self._read_tail()
        except (NoSpace, DiskFailed) as error:
            logger.warning("This node may have lost its last cache writes: %s", error)
            return False
        entries = entries_after(content, seed, last_index, journal.term(last_index))
        try:
            journal.append([Batch(None, entries, journal.fits_reserve(entries))])
        except NoSpace as error:
            logger.warning("This node cannot save its last cache writes: %s", error)
            return False
        return True

    def _seed_of_this_boot(self) -> int | None:
        """Return the mark's seed, or None if the mark is of another boot, or damaged."""
        with suppress(ValueError):
            match json.loads(read_file(self._disk, MARK_FILE)):
                case {"boot_id": self.boot_id, "seed": int(seed)}:
                    return seed
        return None

    def _read_tail(self) -> bytes:
        """Return the tail's content. Raises :class:`NoSpace` or :class:`DiskFailed` if it may be incomplete."""
        file = self._disk.open(TAIL_FILE)
        try:
            # The system may have failed to write pages in the background, and dropped them. Only a sync reports that.
            with closing(file):
                file.sync()
        except NoSpace, DiskFailed:
            # It reports that only once, so the next start would trust the file.
            self._disk.remove(TAIL_FILE)
            raise
        return read_file(self._disk, TAIL_FILE)
