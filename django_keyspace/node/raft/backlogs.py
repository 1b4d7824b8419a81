"""Keeps the leadership away from voters that are behind in applying (rules 56 to 58).

Raft elects by the log, but a leader serves from its state machine. A voter with the whole log and a long backlog would keep
every client waiting. These rules only postpone a campaign or choose the target of a transfer, so safety does not depend on them.
"""

from __future__ import annotations

from .messages import HeartbeatResponse
from .progress import Flow, Progress
from .state import Role, State


def campaign_delay_ticks(state: State) -> int:
    """Return how long this node lets other voters campaign first. The delay is bounded, since all may have a backlog."""
    has_backlog = state.role is Role.FOLLOWER and state.log.applied < state.log.commit
    return state.config.election_ticks if has_backlog else 0


def tell_leader(state: State, leader: str) -> None:
    """Send a pending report that this follower is behind. Leaders up to release 0.7.0 take it for a late reply."""
    if state.reports_behind:
        state.reports_behind = False
        state.send(HeartbeatResponse(leader, state.node, state.term, 0, state.log_time_ms))


def is_behind(state: State, progress: Progress) -> bool:
    """Return whether a peer has recently reported that it is behind."""
    return state.ticks < progress.behind_until_tick


def must_give_way(state: State) -> bool:
    """Return whether this leader is still applying the entries of earlier terms, an election timeout after it won."""
    is_overdue = state.ticks - state.term_start_tick >= state.config.election_ticks
    return state.is_taking_over and state.has_committed_in_term and is_overdue


def can_serve_at_once(state: State, progress: Progress) -> bool:
    """Return whether a peer has the whole log, and no backlog."""
    has_log = progress.flow is Flow.REPLICATE and progress.match == state.log.last_index
    return has_log and not is_behind(state, progress)
