"""Selects the quick tests, which ``scripts/test`` runs without arguments."""

from __future__ import annotations

from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
OMITTED_MARKERS = {"slow", "stress", "exhaustive", "node"}
OMITTED_FOLDERS = {
    *("benchmarks", "client", "cluster", "dashboard", "django_suite", "example", "fuzz"),
    *("management", "multiprocess", "mutate", "node", "sim", "soak", "stepwise"),
}
SAMPLE = (
    "tests/cluster/test_clients.py::test_a_counter_stays_exact_when_the_leader_is_killed",
    "tests/keyspace/test_expectations.py::test_row",
    "tests/kyoto/test_expectations.py::test_row",
    "tests/node/raft/test_rules_backlogs.py",
    "tests/node/raft/test_rules_elections.py",
    "tests/node/raft/test_rules_log.py",
    "tests/node/raft/test_rules_members.py",
    "tests/node/raft/test_rules_reads.py",
    "tests/node/raft/test_rules_signs.py",
    "tests/node/test_development_node.py::test_the_printed_settings_work_and_the_data_survives_a_restart",
    "tests/node/test_flags.py",
    "tests/sim/test_sim.py::test_seeds[0]",
)
"""Tests of nodes and clusters that run despite their folder or markers. They must pass on a busy machine with only Python."""
DETERMINISTIC = (
    "tests/client/test_confirmed_reads.py",
    "tests/client/test_consistency.py",
    "tests/client/test_old_nodes.py",
    "tests/client/test_retries.py",
    "tests/client/test_sequence_numbers.py",
    "tests/client/test_single_node_retries.py",
    "tests/client/test_witnesses.py",
    "tests/management/test_permissions.py",
    "tests/node/replication/test_applier.py",
    "tests/node/replication/test_commit_notifier.py",
    "tests/node/replication/test_driver.py",
    "tests/node/replication/test_exactly_once.py",
    "tests/node/replication/test_group_commit.py",
    "tests/node/replication/test_partly_applied_groups.py",
    "tests/node/replication/test_persistence.py",
    "tests/node/replication/test_proposals.py",
    "tests/node/replication/test_provisional.py",
    "tests/node/replication/test_reads.py",
    "tests/node/replication/test_staleness.py",
    "tests/node/replication/test_stalls.py",
)
"""Files that need no socket and no real clock. They run despite their folder, except for tests with an omitted marker."""


def omits_path(path: Path) -> bool:
    """Return whether a file or folder has no quick tests, so that pytest need not import it."""
    return _is_in_omitted_folder(path) and not any(
        (ROOT / name.partition("::")[0]).is_relative_to(path) for name in (*SAMPLE, *DETERMINISTIC)
    )


def includes(item: pytest.Item) -> bool:
    """Return whether a collected test is one of the quick tests."""
    if item.nodeid.startswith(SAMPLE):
        return True
    if any(marker.name in OMITTED_MARKERS for marker in item.iter_markers()):
        return False
    return item.nodeid.startswith(DETERMINISTIC) or not _is_in_omitted_folder(item.path)


def _is_in_omitted_folder(path: Path) -> bool:
    match path.parts[len(ROOT.parts) :]:
        case "tests", folder, *_:
            return folder in OMITTED_FOLDERS
    return False
