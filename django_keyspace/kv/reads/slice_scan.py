"""Reads a slice of an ordered plan: a scan lists the first keys, and their objects are loaded and tested.

If too few objects match, another *round* lists more keys. It starts at the same place as the first, since objects may
have moved in the index meanwhile. For the same reason, the result has only records of the last round: one from an
earlier round could stand at its object's new position with its old values.

Objects that tie in the plan's index form a *run*. If the scan cannot order a run at either end of the slice, it lists
the whole run, and the client sorts it. The *lead* is the number of listed objects that then come before the offset.
"""

from typing import Final

from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.queries.terms import Term
from django_keyspace.kv.reads.matches import Listing
from django_keyspace.kv.reads.planner import QueryPlan
from django_keyspace.kv.reads.query_state import QueryState
from django_keyspace.kv.reads.scan_warning import warn_if_scan_passes_limit
from django_keyspace.kv.reads.scans import ScanReply, scan
from django_keyspace.kv.reads.ties import levels_of
from django_keyspace.kv.records import Found
from django_keyspace.operations.scan_questions import SMALL, UNLIMITED, SliceResult
from django_keyspace.operations.steps import Steps

_SPARE_ROWS: Final = 10
"""A read has this many more rows than it is expected to need, if some of them may not match."""


def first_window(plan: QueryPlan, low: int, high: int) -> tuple[int, int]:
    """Return the offset and the number of the rows to read first, for the results from ``low`` up to ``high``."""
    if plan.is_decided_by_keys:
        return low, high - low
    # Only loading tells which objects match, so none can be skipped.
    return 0, high + _SPARE_ROWS


class SliceScan:
    """The results of an ordered plan from ``low`` up to ``high``.

    Arguments:
        wasted_max: give up after loading this many objects that are no results.
        rivals: plans to which the scan gives way if few rows pass its probes.

    Attributes:
        has_given_way: whether a rival has turned out to be cheaper than the probes.
    """

    def __init__(
        self,
        storage: Storage,
        state: QueryState,
        where: Term,
        plan: QueryPlan,
        low: int,
        high: int,
        wasted_max: int,
        rivals: list[QueryPlan],
    ) -> None:
        self._storage = storage
        self._state = state
        self._where = where
        self._plan = plan
        self._low = low
        self._high = high
        self._wasted_max = wasted_max
        # A scan gives way only if few rows pass its probes, so without probes it needs no rivals.
        self._rivals = rivals if plan.probes else []
        self.has_given_way = False
        self._levels = levels_of(storage, plan)
        self._offset, self._size = first_window(plan, low, high)  # the size grows from round to round
        self._previous_key_count = 0

    def read(self) -> Steps[list[Found] | None]:
        """Return the slice, reading in rounds until enough objects match or the rows end.

        Returns None if the scan gives way to a rival, or if too many objects would be loaded in vain.
        """
        mark = self._state.mark()
        while True:
            self._state.discard_since(mark)
            reply = yield from self._list_keys()
            if reply.result is None:
                self.has_given_way = True
                return None
            scan_result = SliceResult._make(reply.result)
            if len(scan_result.keys) > self._size + self._wasted_max:  # the scan has added a long run of ties
                return None

            listing = Listing(
                self._storage, self._state, self._plan, self._where, reply, scan_result.keys, scan_result.records
            )
            listing.may_warn = False  # the objects of all rounds are counted together below
            # The slice's positions among this round's matches. These begin `lead` objects before the offset.
            first_position = self._offset - scan_result.lead
            low = self._low - first_position
            high = self._high - first_position
            # This limits the memory for a long run of ties, but keeps spare matches to replace objects that have moved.
            matches_max = high + self._size
            matches = yield from listing.read_sorted(matches_max)

            # An object that was written after the scan may have moved behind objects that were not listed.
            unchanged_count = sum(key not in listing.changed_since_scan for key, _ in matches)
            if unchanged_count >= high:
                return matches[low:high]
            if self._wasted_max == UNLIMITED:  # with a limit, the query has an index to fall back on
                warn_if_scan_passes_limit(self._storage, self._plan, self._previous_key_count, len(scan_result.keys))
            if not scan_result.is_full:  # there are no further rows
                return matches[low:high]

            wasted = listing.loaded_count - len(matches)
            if wasted >= self._wasted_max:
                return None
            self._previous_key_count = len(scan_result.keys)
            self._size = _next_size(self._previous_key_count, unchanged_count, high)

    def _list_keys(self) -> Steps[ScanReply]:
        size = min(self._size, UNLIMITED)  # a slice without an end, plus its spare rows, exceeds 64 bits
        question = "slice", self._levels, self._plan.probes, self._offset, size, SMALL
        return scan(self._storage, self._state, self._levels[0].ranges, question, self._rivals)


def _next_size(listed: int, matches: int, needed: int) -> int:
    """Return how many keys to list, after ``listed`` keys had fewer matches than needed."""
    missing = needed - matches
    # Ask for twice the rows that the rate of matches so far suggests. The added 1 stands in for a rate of zero.
    further = 2 * missing * listed // (matches + 1)
    # That rate may be far too low, so a round at most doubles the size.
    return listed + min(further, listed) + _SPARE_ROWS
