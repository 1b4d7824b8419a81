"""Checks a node's journal, and notices the rare moments in which it is written.

The core's own log can be right while the journal is wrong. Other checks see that only once a wrong entry is used.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from random import Random
from typing import TYPE_CHECKING, Any, NamedTuple
from zlib import crc32

from django_keyspace.exceptions import DamagedJournal, KeyspaceError, NoSpace
from django_keyspace.node.journal import Batch, Journal
from django_keyspace.node.journal.journal import FOLDER
from tests.sim.world import Violated

if TYPE_CHECKING:
    from tests.sim.node import SimNode
    from tests.sim.watch import Watch

REPLACEMENT = "replacement"
VOTE = "vote"
INSTALL = "install"
NEW_SEGMENT = "new_segment"
OVERLAPS = (
    "overlap:refused_replacement", "overlap:refused_vote", "overlap:refused_install", "overlap:refused_new_segment",
    "overlap:entries_behind_refusal", "overlap:vote_behind_refusal", "overlap:entries_behind_refused_replacement",
    "overlap:crash_in_replacement", "overlap:crash_in_vote", "overlap:crash_in_install", "overlap:crash_in_new_segment",
)  # fmt: skip
"""The troubles that must meet in a run of many seeds, by their names in the counts."""
REOPENINGS = 3
"""After the disk had no room, the journal's files are read back after so many writes. Doing it always would be slow."""


class Queued(NamedTuple):
    """A batch that waits for the disk, and the rare moments that it belongs to."""

    batch: Batch
    moments: tuple[str, ...]


class Position(NamedTuple):
    """What a journal has promised to remember."""

    term: int
    vote: str
    last_index: int
    last_term: int


def position_of(journal: Journal) -> Position:
    state = journal.hard_state()
    last = journal.last_index()
    return Position(state.term, state.vote, last, journal.term(last))


class WatchedJournal:
    """A journal with another ``append``."""

    def __init__(self, journal: Journal, append: Callable[[Sequence[Batch]], None]) -> None:
        self._journal = journal
        self.append = append

    def __getattr__(self, name: str) -> Any:
        return getattr(self._journal, name)


class JournalWatch:
    """Watches the journal of one process, from its start.

    Arguments:
        watch: knows the entries of all logs, and which are committed.
        node: whose process.
    """

    def __init__(self, watch: Watch, node: SimNode) -> None:
        self.watch = watch
        self.node = node
        self.counts = watch.world.counts
        self.journal: Journal = node.runtime.parts.journal
        self.queued: deque[Queued] = deque()
        self.checked_commit = 0
        self.refusals = node.disk.counts["enospc"]
        self.reopenings_left = 0
        self.unfinished: Sequence[Batch] = ()
        self._submit = node.writer.submit
        self._install = node.machine.install
        node.writer._journal = WatchedJournal(self.journal, self.append)
        node.writer.submit = self.submit
        node.machine.install = self.install
        self.check_content()

    # --- Moments and overlaps -----------------------------------------------------------------------------------------

    def saw_ready(self, ready: Any) -> None:
        """The core has new work, which the driver has not begun yet."""
        self.check_stable()
        if ready.snapshot is not None:
            self.watch.on_moment(self.node, INSTALL)

    def submit(self, batch: Batch, done: Callable[[KeyspaceError | None], None]) -> None:
        moments = self.moments_of(batch)
        self.queued.append(Queued(batch, moments))
        for moment in moments:
            self.watch.on_moment(self.node, moment)

        def ended(error: KeyspaceError | None) -> None:
            first = self.queued.popleft()
            if isinstance(error, NoSpace):
                self.count_refusal(first)
            done(error)

        self._submit(batch, ended)

    def moments_of(self, batch: Batch) -> tuple[str, ...]:
        """Return what a batch does that is rare, if all batches before it are written."""
        state = self.journal.hard_state()
        last = self.journal.last_index()
        for earlier, _ in self.queued:
            state = earlier.hard_state or state
            if earlier.entries:
                last = earlier.entries[-1].index
        moments = []
        if batch.entries and batch.entries[0].index <= last:
            moments.append(REPLACEMENT)
        new = batch.hard_state
        if new is not None and new.vote and (new.term, new.vote) != (state.term, state.vote):
            moments.append(VOTE)
        if batch.entries and not self.journal.fits_reserve(batch.entries):
            moments.append(NEW_SEGMENT)
        return tuple(moments)

    def count_refusal(self, refused: Queued) -> None:
        for moment in refused.moments:
            self.counts[f"overlap:refused_{moment}"] += 1
        if not refused.batch.entries:
            return
        if any(VOTE in later.moments for later in self.queued):
            self.counts["overlap:vote_behind_refusal"] += 1
        if any(later.batch.entries for later in self.queued):
            self.counts["overlap:entries_behind_refusal"] += 1
            if REPLACEMENT in refused.moments:
                self.counts["overlap:entries_behind_refused_replacement"] += 1

    def install(self, snapshots: Any, snapshot: Any) -> None:
        try:
            self._install(snapshots, snapshot)
        except NoSpace:
            self.counts["overlap:refused_install"] += 1
            raise

    def ended(self, runtime: Any) -> None:
        """The process has ended. Count what it was in the middle of."""
        moments = {moment for queued in self.queued for moment in queued.moments}
        if runtime._persistence.is_replacing:
            moments.add(INSTALL)
        for moment in sorted(moments):
            self.counts[f"overlap:crash_in_{moment}"] += 1

    def unfinished_end(self) -> tuple[int, int] | None:
        """Return the index and term at which the log ends if the write that the process died in has reached the disk."""
        entries = [entry for batch in self.unfinished for entry in batch.entries]
        if not entries:
            return None
        return entries[-1].index, entries[-1].term

    # --- Checks -------------------------------------------------------------------------------------------------------

    def append(self, batches: Sequence[Batch]) -> None:
        syncs = self.journal.syncs
        self.unfinished = batches
        try:
            self.journal.append(batches)
        except NoSpace:
            self.unfinished = ()
            raise
        self.unfinished = ()
        firsts = [batch.entries[0].index for batch in batches if batch.entries]
        if firsts:
            self.check_history(min(firsts))
        self.check_commit()
        if self.journal.syncs > syncs:
            self.check_files_after_refusal()

    def check_history(self, low: int) -> None:
        """From an index on, each entry follows the one that it followed in the log of its leader."""
        journal = self.journal
        for index in range(low, journal.last_index() + 1):
            term = journal.term(index)
            before = journal.term(index - 1)
            known = self.watch.entries.get((index, term))
            if known is None or known.term_before != before:
                raise Violated(
                    f"The journal of {self.node.id} mixes two histories: entry {index} of term {term} follows one of "
                    f"term {before}, and elsewhere it is {known}"
                )

    def check_commit(self) -> None:
        """The journal's commit index covers only entries that the cluster has committed."""
        journal = self.journal
        commit = min(journal.hard_state().commit, self.watch.last_committed)
        for index in range(max(self.checked_commit + 1, journal.first_index()), commit + 1):
            entry, _ = self.watch.committed[index]
            if journal.term(index) != entry.term:
                raise Violated(
                    f"The journal of {self.node.id} commits entry {index} of term {journal.term(index)}, and the "
                    f"cluster has committed one of term {entry.term}"
                )
        self.checked_commit = commit

    def check_stable(self) -> None:
        """The journal has the newest entry that the core takes for durable."""
        journal = self.journal
        log = self.node.raft._state.log
        if log.stable < journal.first_index():
            return
        if log.stable > journal.last_index() or journal.term(log.stable) != log.term(log.stable):
            raise Violated(
                f"{self.node.id} takes entry {log.stable} of term {log.term(log.stable)} for durable, and its journal "
                f"lacks it: {position_of(journal)}"
            )

    def check_content(self) -> None:
        """At a start, the whole log is one history, with the data that its leaders wrote."""
        journal = self.journal
        first = journal.first_index()
        last = journal.last_index()
        self.check_history(first)
        self.check_commit()
        if first > last:
            return
        with self.node.disk.untroubled():
            entries = journal.entries(first, last, 2**62)
        for entry in entries:
            known = self.watch.entries[entry.index, entry.term]
            if (crc32(entry.data), entry.kind) != (known.crc, known.kind):
                raise Violated(f"{self.node.id} comes back with {entry!r:.120}, and elsewhere it is {known}")

    def check_files_after_refusal(self) -> None:
        refusals = self.node.disk.counts["enospc"]
        if refusals != self.refusals:
            self.refusals = refusals
            self.reopenings_left = REOPENINGS
        if self.reopenings_left:
            self.reopenings_left -= 1
            self.check_files()

    def check_files(self) -> None:
        """A new process would find what this one has written, both after a kill and after a power cut."""
        if self.node.disk.counts["bit_flip"]:
            return
        self.counts["reopened"] += 1
        written = position_of(self.journal)
        for how in ("kill", "power cut"):
            disk = self.node.disk.copy_of(FOLDER, Random(self.journal.syncs))
            if how == "power cut":
                disk.crash()
            try:
                found = position_of(Journal.open(disk))
            except DamagedJournal as error:
                raise Violated(f"{self.node.id} could not start after a {how}: {error}") from None
            if found != written:
                raise Violated(f"{self.node.id} has written {written}, and would find {found} after a {how}")
