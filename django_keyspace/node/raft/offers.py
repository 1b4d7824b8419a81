"""Light entries, which the leader may answer before any disk has them (rules 70 to 76).

The leader *offers* such an entry to the other voters, instead of sending an append. Each voter adds it to its log, and
*holds* it: the driver copies it to a file that outlives the process, but is not synced. Only a *flush* hands light
entries to the journal. From then on they are like all others. Any other entry is *ordinary*, and flushes those before it.

Offers and their replies bypass `Ready`, because they wait for no disk. The driver sends them itself.
"""

import enum
from typing import Final

from .errors import BadMessage
from .messages import COMMANDS, Entry
from .progress import Flow
from .state import State

SILENT_TICKS_MAX: Final = 3
"""A voter that has missed more heartbeats than this would probably miss an offer too."""


class Way(enum.Enum):
    """How a leader can log a write that may be answered early."""

    OFFER = "offer"
    """As a light entry."""
    WAIT = "wait"
    """As a light entry, once more of the log is applied."""
    COMMIT = "commit"
    """Only as an ordinary entry."""


# --- The leader -------------------------------------------------------------------------------------------------------


def way(state: State) -> Way:
    """Return whether the log and the voters' positions in it allow an offer now."""
    if not state.is_leader or state.transferee is not None:
        return Way.COMMIT
    log = state.log
    if log.applied < state.ordinary_index or log.last_index - log.commit >= state.config.light_entries_max:
        return Way.WAIT
    if log.last_index < state.padding_index:
        return Way.COMMIT
    for voter in state.history.latest.voters:
        if voter != state.node:
            progress = state.peers[voter]
            if progress.flow is not Flow.REPLICATE or progress.next_index <= log.last_index:
                return Way.COMMIT
    return Way.OFFER


def absent_voter(state: State) -> str | None:
    """Return a voter that is silent, or whose log does not follow this leader's. Returns None if there is none."""
    for voter in state.history.latest.voters:
        if voter != state.node:
            progress = state.peers[voter]
            if progress.flow is not Flow.REPLICATE or state.ticks - progress.heard_tick > SILENT_TICKS_MAX:
                return voter
    return None


def offer(state: State, data: bytes) -> Entry:
    """Append a light entry, and count it as sent to the other voters. :func:`way` must have allowed it."""
    entry = Entry(state.log.last_index + 1, state.term, COMMANDS, data)
    state.log.append_light(entry)
    voters = state.history.latest.voters
    # The holders change here, and not with the membership: an entry needs the voters that it was offered to.
    if voters is not state.offered_to:
        state.offered_to = voters
        state.held_by = dict.fromkeys(voters, 0)
    for voter in voters:
        if voter != state.node:
            state.peers[voter].next_index = entry.index + 1
    return entry


def on_held(state: State, voter: str, term: int, index: int) -> int:
    """Record that a voter holds the log up to `index`. Returns the index up to which all of them do."""
    held_by = state.held_by
    if term == state.term and index > held_by.get(voter, index):
        if index > state.log.last_index:
            raise BadMessage(f"{voter} holds entry {index}, which this leader does not have.")
        held_by[voter] = index
        state.held_index = max(state.held_index, min(held_by.values()))
    return state.held_index


# --- The other voters -------------------------------------------------------------------------------------------------


def on_offer(state: State, leader: str, term: int, index: int, data: bytes) -> Entry | None:
    """Append an offered entry and return it, if it continues a log whose synced part ends in the leader's term.

    After a restart, only such entries can be told from those that a later leader has replaced.
    """
    log = state.log
    if term != state.term or leader != state.leader or index != log.last_index + 1:
        return None
    if log.term(log.stable) != term:
        return None
    entry = Entry(index, term, COMMANDS, data)
    log.append_light(entry)
    return entry
