"""Brings the mirror to one state of the store."""

from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from django_keyspace.store import clock
from django_keyspace.store.reads.lasting_rows import END, Range
from django_keyspace.store.stores.changes import StoreState
from django_keyspace.store.stores.mirror import Change, Mirror
from django_keyspace.tools.archive.sources import ChangeSource

_WHOLE_PASSES_MAX: Final = 2


class Reading(NamedTuple):
    """A state that the mirror holds, and the wall clock just after its snapshot was taken."""

    state: StoreState
    time_ms: int


class Comparison:
    """Keeps a mirror up to date. After an error of the source, it can be asked again.

    Arguments:
        on_changes: gets each batch of rows that differed.
        on_slice: is called with the state before each slice of a whole pass is compared. It may raise to prevent that.

    Attributes:
        whole_passes: how often all rows were read.
    """

    def __init__(
        self, mirror: Mirror, on_changes: Callable[[list[Change]], None], on_slice: Callable[[StoreState], None]
    ) -> None:
        self._mirror = mirror
        self._on_changes = on_changes
        self._on_slice = on_slice
        # Apart from later changes, the mirror equals the store at this state.
        self._known: StoreState | None = None
        self._miscount = 0
        self.whole_passes = 0

    def catch_up(self, source: ChangeSource, before_pass: Callable[[], object]) -> Reading:
        """Make the mirror equal to the store's latest state, and return that. Raises KeyspaceError.

        ``before_pass`` is called before each whole pass, since the store may be another one then.
        """
        passes = 0
        while True:
            if self._known is None:
                before_pass()
                self._known = self._read_all(source)
                passes += 1
            reading = self._read_changes(source, self._known)
            self._known = None
            if reading is None:
                continue
            miscount = reading.state["kept_records"] - self._mirror.record_count
            is_complete = self._mirror.has_pages_of_new_collections() and miscount == self._miscount
            # What whole passes cannot mend is a flaw of the store itself, which must not cost it its backups.
            if is_complete or passes >= _WHOLE_PASSES_MAX:
                self._known = reading.state
                self._miscount = miscount
                return reading

    def _read_changes(self, source: ChangeSource, known: StoreState) -> Reading | None:
        """Compare what has changed since a state. Returns None if the store's file has been opened again since then."""
        with source.read(known["opening"], known["transaction"], b"") as (state, ranges):
            time_ms = clock.wall_ms()
            self._mirror.update(ranges, self._on_changes)
        return Reading(state, time_ms) if state["opening"] == known["opening"] else None

    def _read_all(self, source: ChangeSource) -> StoreState:
        """Compare all rows, and return the state of the first slice.

        Each slice has its own short transaction, so the mirror is a mix of states until it gets the changes since the first.
        """
        self.whole_passes += 1
        first_state = None
        position = b""

        def note_position(ranges: Iterable[Range]) -> Iterator[Range]:
            nonlocal position
            for row_range in ranges:
                _, position, _ = row_range
                yield row_range

        while True:
            with source.read(b"", 0, position) as (state, ranges):
                self._on_slice(state)
                self._mirror.update(note_position(ranges), self._on_changes)
            # If a later slice is of another opening, the request for the changes since this one finds that out.
            first_state = first_state or state
            if position == END:
                return first_state
