"""Signs of life: how a node waits for a peer whose driver is busy (rules 54, 55).

A sign says that its sender works, but cannot step its core now. It names the term and the leader that the sender knows.

Signs only postpone timeouts: a follower's election, and a leader's stepping down. To the rest of the core, that looks like a
slow clock, on which no guarantee depends.
"""

from .state import State


def on_sign(state: State, sender: str, term: int, leader: str) -> None:
    """Postpone the timeout that waits for the sender. Never changes a term or a role, and sends nothing."""
    if not knows_same_leader(state, term, leader):
        return
    # Only a leader has peers. It counts the follower as alive, while a follower restarts its election timer.
    progress = state.peers.get(sender)
    if progress is not None and is_within_busy_limit(state, progress.heard_tick):
        progress.sign_tick = state.ticks
    elif sender == state.leader and is_within_busy_limit(state, state.leader_tick):
        state.elapsed_ticks = 0


def knows_same_leader(state: State, term: int, leader: str) -> bool:
    """Return whether the sender knows the same leader. One that has stepped down, or follows another, is not waited for."""
    return term == state.term and leader == state.leader


def is_within_busy_limit(state: State, heard_tick: int) -> bool:
    """Return whether signs still count for a peer whose last real message came at this tick."""
    return state.ticks - heard_tick < state.config.busy_ticks
