"""What a cluster does about light entries that power cuts may have destroyed (rules 78 to 81).

A member is *unsure* if it may have lost entries that it held. Its votes say so. One sure vote proves that the winner
has every answered entry, since all voters held those. A leader without such a vote begins its term with FORGET, an entry
that makes the state machine drop whatever light entries can change.

Clients may have seen the indexes of the lost entries, as revisions. So the log is *padded* with no-ops to beyond them.
"""

from . import replication
from .messages import COMMANDS, NOOP
from .state import State


def check_sure(state: State) -> None:
    """Become sure if the synced log has regained all that this member may have held, or ends in a later term."""
    if state.sure_from is not None and state.log.synced_end >= state.sure_from:
        state.sure_from = None


def on_leaders_end(state: State, term: int, last_index: int) -> None:
    """Note where the log of this term's leader ended, at some moment after this member started."""
    if state.sure_from is not None and term == state.term:
        state.sure_from = min(state.sure_from, (term, last_index))
        check_sure(state)


def has_sure_vote(state: State) -> bool:
    """Return whether a sure voter has voted for this candidate."""
    return not state.sure_votes.isdisjoint(state.membership.voters)


def begin_term(state: State, *, forgets: bool) -> None:
    """Append a new leader's first entry. It takes no writes until it has applied a FORGET."""
    if forgets:
        state.takeover_index = replication.append_own(state, COMMANDS, state.pack_forget()).index
    else:
        state.takeover_index = replication.append_own(state, NOOP, b"").index - 1


def note_forget(state: State, index: int) -> None:
    """Note the last applied FORGET. No lost entry lies more than ``light_entries_max`` beyond it."""
    state.padding_index = index + state.config.light_entries_max


def pad(state: State) -> None:
    """On a leader, fill the indexes that lost entries may have had."""
    while state.log.last_index < state.padding_index:
        replication.append_own(state, NOOP, b"")
