"""Decides when a leader steps down because of its disk (rule 47).

A leader applies only what is on its own disk, so that disk delays every client. But if all disks are slow, an election
only adds to the delay. So the leader looks for evidence that the other voters commit entries without it:

- If its disk is slow, it counts the ticks in which writes wait for that disk alone (``lone_wait_ticks``).
- If its disk seems stuck, it appends an empty entry as a *probe*, to see whether the others can commit it.
"""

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
    """Compare this leader's disk with those of the other voters, once a tick.

    Updates the count of ticks that writes have waited for this disk alone, and appends a probe when one is due.
    :func:`is_slowest` and :func:`is_stuck` draw the conclusions.
    """
    log = state.log
    disks = state.disks
    waited_ticks = state.disk_wait_ticks
    # commit_tick is when the commit index last advanced. With everything committed, nothing waits for the others.
    if log.commit == log.last_index:
        disks.commit_tick = state.ticks
    # Is it the other voters that hold writes up? Under traffic, some entry is always waiting for them. So they do only
    # if the commit index has stood still for a considerable part of this disk's wait, and of an election timeout.
    if _MUCH_SLOWER * (state.ticks - disks.commit_tick) > max(waited_ticks, state.config.election_ticks):
        disks.lone_wait_ticks = max(disks.lone_wait_ticks - _OTHERS_WAIT_WEIGHT, 0)
    elif waited_ticks >= state.config.election_ticks:
        disks.lone_wait_ticks += 1
    # Probe after three quarters of stuck_ticks, so that the others can commit the probe before is_stuck() decides.
    # Older entries prove nothing: the others may have stored them just before they stalled too. There is one probe
    # per stall, and never two in a row in the log.
    if (
        4 * waited_ticks >= 3 * state.config.stuck_ticks
        and not _has_probed_since_disk_progress(state)
        and disks.probe_index != log.last_index
    ):
        disks.probe_index = replication.append_own(state, NOOP, b"").index
        disks.probe_tick = state.ticks


def is_stuck(state: State) -> bool:
    """Return whether this leader's disk has stopped finishing writes. It gets longer if the others are stuck too."""
    others_committed_probe = _has_probed_since_disk_progress(state) and state.log.commit >= state.disks.probe_index
    return state.disk_wait_ticks >= state.config.stuck_ticks * (1 if others_committed_probe else STUCK_TOGETHER)


def is_slowest(state: State) -> bool:
    """Return whether write after write has had to wait for this leader's disk alone."""
    return state.disks.lone_wait_ticks >= 2 * state.config.stuck_ticks


def _has_probed_since_disk_progress(state: State) -> bool:
    return state.disks.probe_tick > state.disk_tick
