"""Decides when a leader steps down because of its disk (rule 47).

A leader applies only what is on its own disk, so that disk delays every client. But if all disks are slow, an election only adds
to the delay. So the leader looks for evidence that the other voters commit entries without it.
"""

from __future__ import annotations

from typing import Final

from . import replication
from .messages import NOOP
from .state import State

STUCK_TOGETHER: Final = 5
"""A leader waits this many times longer for a stuck disk if the other voters are doing no better."""
_MUCH_SLOWER: Final = 4
"""A wait for the other voters is negligible if this disk's is this many times longer."""
_OTHERS_WAIT_WEIGHT: Final = 3
"""Equally slow disks take turns at being last. So a tick of waiting for the others outweighs several of waiting for this one."""


def observe(state: State) -> None:
    """Compare this leader's disk with those of the other voters, once a tick."""
    log = state.log
    disks = state.disks
    waited_ticks = state.disk_wait_ticks
    if log.commit == log.last_index:
        disks.commit_tick = state.ticks
    # Under traffic, some entry is always on its way. The others hold writes up only if the commit index stands still.
    if _MUCH_SLOWER * (state.ticks - disks.commit_tick) > max(waited_ticks, state.config.election_ticks):
        disks.lone_wait_ticks = max(disks.lone_wait_ticks - _OTHERS_WAIT_WEIGHT, 0)
    elif waited_ticks >= state.config.election_ticks:
        disks.lone_wait_ticks += 1
    # The others may have stored the last entry just before they stalled too. Only a new entry can tell.
    if (
        4 * waited_ticks >= 3 * state.config.stuck_ticks
        and not _is_probing(state)
        and disks.probe_index != log.last_index
    ):
        disks.probe_index = replication.append_own(state, NOOP, b"").index
        disks.probe_tick = state.ticks


def is_stuck(state: State) -> bool:
    """Return whether this leader's disk has stopped finishing writes."""
    is_overtaken = _is_probing(state) and state.log.commit >= state.disks.probe_index
    return state.disk_wait_ticks >= state.config.stuck_ticks * (1 if is_overtaken else STUCK_TOGETHER)


def is_slowest(state: State) -> bool:
    """Return whether write after write has had to wait for this leader's disk alone."""
    return state.disks.lone_wait_ticks >= 2 * state.config.stuck_ticks


def _is_probing(state: State) -> bool:
    return state.disks.probe_tick > state.disk_tick
