"""What a seed draws for nodes whose log is in etcd."""

from tests.sim.profiles import BUSY, CLEAR, CLOCK, OVERLAPS, SLOW_APPLIERS, SLOW_PASSES, STALLS, Profile

PROCESS = {"kill": 3.0, "pause": 3.0, "pause_leader": 3.0, "all_down": 0.5, "shutdown": 1.0, "transfer": 1.0}
POWER = {"power_cut": 2.0, "power_cut_somewhere": 1.0, "all_power_cut": 0.5}
NETWORK = {"partition": 2.0, "one_way": 1.0, "slow_link": 1.0, "cut_off": 4.0, "cut_off_leader": 4.0}
ETCD = {"silence": 2.0, "unsure": 4.0, "late": 3.0, "lose_lease": 3.0, "compact": 3.0, "use_up_quota": 1.0}
REFUSALS = {"deny": 1.0, "lower_limits": 1.0}
RESTORES = {"save": 8.0, "restore": 3.0, "unsure": 1.0, "late": 2.0, "cut_off": 2.0, "power_cut": 1.0, "transfer": 1.0}
DISK = {"eio_write": 1.0, "eio_sync": 1.0, "eio_read": 1.0, "enospc": 1.0, "less_disk": 1.0, "slow_apply": 2.0}
NODES = {"grow": 1.0, "leave": 1.0, "wipe": 2.0, "lose_folder": 1.0}

MIXES = (
    (1.0, Profile("calm", faults={"transfer": 1.0, **CLOCK}, fault_every_ms=2_000)),
    (2.0, Profile("network", CLEAR, NETWORK, 600, lose_requests=0.03)),
    (2.0, Profile("crash", faults={**PROCESS, **POWER}, fault_every_ms=700, lose_requests=0.01)),
    (3.0, Profile("etcd", faults={**ETCD, **REFUSALS, "pause_leader": 1.0}, fault_every_ms=500)),
    (1.0, Profile("nodes", faults={**NODES, "kill": 1.0, "compact": 1.0}, fault_every_ms=600)),
    (2.0, Profile("restore", faults=RESTORES, fault_every_ms=400)),
    (
        2.0,
        Profile(
            "read leases",
            faults={**CLOCK, **ETCD, "cut_off_leader": 4.0, "pause_leader": 3.0, "kill_leader": 2.0, "transfer": 3.0},
            fault_every_ms=1_500,
            lose_requests=0.01,
            has_read_leases=True,
        ),
    ),
    (0.5, BUSY),
    (1.5, SLOW_APPLIERS),
    (0.5, SLOW_PASSES),
    (
        4.0,
        Profile(
            "everything",
            CLEAR,
            {**PROCESS, **POWER, **NETWORK, **ETCD, **REFUSALS, **OVERLAPS, **DISK, **NODES, **CLOCK, **STALLS},
            500,
            lose_requests=0.02,
        ),
    ),
    (0.0, Profile("deletions", faults={**PROCESS, **POWER, **NODES, "compact": 3.0}, defers_freeing=True)),
)
"""Weights and mixes."""
FAULTS = tuple(sorted({name for _, profile in MIXES for name in profile.faults}))
KINDS = (
    *(f"fault:{name}" for name in FAULTS),
    "etcd:lost_request", "etcd:lost_answer", "etcd:late_watch", "etcd:lost_lease", "etcd:expired_lease", "etcd:compaction",
    "etcd:compacted_watch", "etcd:silence", "etcd:cut", "etcd:full",
    "resend", "late_answer", "logged_twice", "power_cut", "gave_up", "install", "copied", "fetched", "digest", "sweep",
    "script_barrier", "leader", "pruned", "in_pieces", "diverged:ahead", "diverged:other_entry", "read_after_restore",
)  # fmt: skip
"""The events that must occur in a run of many seeds, or its coverage is incomplete."""
