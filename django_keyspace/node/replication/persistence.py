"""Persists the core's output: writes entries and votes to the journal, and installs snapshots in the store.

A received snapshot is installed in three steps. First it replaces the store, on the applier's thread, after any entries
that are being applied. Then the journal restarts after it. Only then are the batches written that arrived meanwhile.

If there is no room for the new store, the installation is abandoned, as if the snapshot had never arrived. Once the
store is replaced, there is no way back. The journal must then be made consistent with it before any other work, even if
the core has been discarded meanwhile.
"""

from __future__ import annotations

from collections import deque
from typing import Protocol

from django_keyspace.exceptions import KeyspaceError, NoSpace
from django_keyspace.node import raft as consensus
from django_keyspace.node.journal import Batch
from django_keyspace.node.raft import BrokenInvariant
from django_keyspace.node.replication.applier import THREAD
from django_keyspace.node.replication.parts import Parts


class Driver(Protocol):
    """The driver's interface for persistence."""

    raft: consensus.Raft
    is_full: bool

    def persisted(self, number: int) -> None:
        """Called when the `Ready` with this number is durable."""

    def no_room(self, error: NoSpace) -> None:
        """Called when the disk is full, and nothing of a write was made."""

    def waits_for_room(self, error: NoSpace) -> None:
        """Called when the disk is full. The write is retried until it succeeds."""

    def installing(self, *, begins: bool) -> None:
        """Called when the installation of a snapshot begins, and when it ends."""

    def fail(self, error: BaseException) -> None:
        """Stop the node."""


class Persistence:
    """Writes the output of a consensus core to disk."""

    def __init__(self, driver: Driver, parts: Parts) -> None:
        self._driver = driver
        self._journal = journal = parts.journal
        self._writer = parts.writer
        self._snapshots = parts.snapshots
        self._machine = parts.machine
        self._scheduler = parts.scheduler
        self._retry_ms = parts.settings.upkeep_ms
        self._hard_state = journal.hard_state()
        self._held_back: list[tuple[consensus.Ready, Batch]] = []
        self._is_over = False
        self._is_replacing = False
        self._done: deque[int] = deque()
        self._in_flight = 0
        self._is_awaited = True
        self._is_telling = False

    @property
    def is_installing(self) -> bool:
        """Whether a snapshot is being installed. All batches wait until it is."""
        return bool(self._held_back)

    @property
    def is_replacing(self) -> bool:
        """Whether the store may be inconsistent with the journal during an installation, even after :meth:`abandon`."""
        return self._is_replacing

    def take(self, ready: consensus.Ready) -> None:
        """Start the writes that a `Ready` requires."""
        if ready.hard_state is not None:
            self._hard_state = ready.hard_state
        if not ready.must_sync:
            return  # a new commit index alone needs no sync; it is written with the next batch
        entries = ready.entries
        # Safe reads wait for a new leader's first entry. A full member has checked that the entries before it fit too.
        begins_term = bool(entries) and entries[-1].kind == consensus.NOOP
        may_use_reserve = begins_term and (len(entries) == 1 or self._driver.is_full)
        batch = Batch(self._hard_state, entries, may_use_reserve)
        if self._held_back:
            self._held_back.append((ready, batch))
        elif ready.snapshot is not None:
            self._held_back = [(ready, batch)]
            self._install()
        else:
            self._write(ready.number, batch)

    def pass_commit(self) -> None:
        """Give the journal the commit index, which it needs for compaction, although no entry comes to carry it."""

        def done(error: KeyspaceError | None) -> None:
            if error is not None:
                self._scheduler.call_threadsafe(self._not_written, error)

        if not self._held_back and self._hard_state.commit > self._journal.hard_state().commit:
            self._writer.submit(Batch(self._hard_state), done)

    def abandon(self) -> None:
        """Discard pending work, because its core is gone."""
        self._is_over = True

    # --- Batches ------------------------------------------------------------------------------------------------------

    def _write(self, number: int, batch: Batch) -> None:
        def done(error: KeyspaceError | None) -> None:
            if error is not None:
                self._scheduler.call_threadsafe(self._not_written, error)
                return
            self._done.append(number)
            if self._is_awaited:
                self._scheduler.call_threadsafe(self.report_written)

        self._in_flight += 1
        self._writer.submit(batch, done)

    def settle(self) -> None:
        """Decide whether a finished write should wake the event loop, which costs as much as a short sync.

        If the core is not waiting for it, :meth:`report_written` finds it with the next event.
        """
        if self._in_flight:
            self._is_awaited = self._driver.raft.awaits_disk
            if self._is_awaited and self._done:  # the write finished just before the flag was set
                self.report_written()

    def report_written(self) -> None:
        """Report finished writes to the core, in order. A write that finishes during a report is reported after it."""
        if self._is_telling:
            return
        self._is_telling = True
        try:
            while self._done:
                number = self._newest_done()
                if not self._is_over:
                    self._driver.persisted(number)
        finally:
            self._is_telling = False

    def note(self) -> None:
        """Like :meth:`report_written`, but leaves the resulting work to the driver's next step."""
        if self._done and not self._is_telling:
            number = self._newest_done()
            if not self._is_over:
                self._driver.raft.persisted(number)

    def _newest_done(self) -> int:
        """Return the number of the last finished batch, which covers all earlier ones."""
        number = 0
        while self._done:
            number = self._done.popleft()
            self._in_flight -= 1
        return number

    def _not_written(self, error: KeyspaceError) -> None:
        if not isinstance(error, NoSpace):
            self._driver.fail(error)
            return
        self.report_written()
        if not self._is_over:
            self._driver.no_room(error)

    # --- Snapshots ----------------------------------------------------------------------------------------------------

    def _install(self) -> None:
        """Replace the store with a received snapshot, and then restart the log after it."""
        ready, _ = self._held_back[0]
        wanted = ready.snapshot
        last_index = wanted.index if wanted is not None else 0
        snapshot = next((one for one in self._snapshots.kept if one.last_index == last_index), None)
        if snapshot is None:
            self._driver.fail(
                BrokenInvariant(f"The snapshot of entry {last_index} is missing and cannot be installed.")
            )
            return
        self._driver.installing(begins=True)
        self._is_replacing = True
        self._scheduler.in_thread(
            THREAD,
            lambda: self._machine.install(self._snapshots, snapshot),
            lambda result: self._installed(result, wanted),
        )

    def _installed(self, result: Exception | None, meta: consensus.SnapshotMeta | None) -> None:
        if isinstance(result, NoSpace):
            self._is_replacing = False
            if not self._is_over:
                self._driver.no_room(result)
        elif isinstance(result, Exception) or meta is None:
            self._driver.fail(result or BrokenInvariant("An unexpected snapshot was installed."))
        else:
            self._restore(meta)

    def _restore(self, meta: consensus.SnapshotMeta) -> None:
        """Restart the journal after the snapshot that has replaced the store."""

        def restored(error: KeyspaceError | None) -> None:
            self._scheduler.call_threadsafe(self._restored, meta, error)

        self._writer.call(lambda: self._journal.restore(meta), restored)

    def _restored(self, meta: consensus.SnapshotMeta, error: KeyspaceError | None) -> None:
        if isinstance(error, NoSpace):
            # The store has been replaced, so the journal has to follow, even if the core is gone.
            self._driver.waits_for_room(error)
            self._scheduler.call_later(self._retry_ms, self._restore, meta)
            return
        if error is not None:
            self._driver.fail(error)
            return
        self._is_replacing = False
        if not self._is_over:
            self._write_held_back()

    def _write_held_back(self) -> None:
        """Write the batches that have waited for the installed snapshot. A further snapshot holds back the rest again."""
        waiting = deque(self._held_back)
        self._held_back = []
        # The first batch came with the snapshot that is now installed.
        ready, batch = waiting.popleft()
        self._write(ready.number, batch)
        while waiting:
            ready, batch = waiting[0]
            if ready.snapshot is not None:
                self._held_back = list(waiting)
                self._install()
                return
            waiting.popleft()
            self._write(ready.number, batch)
        self._driver.installing(begins=False)
