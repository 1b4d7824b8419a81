"""Selects the quick tests, which ``scripts/test`` runs without arguments."""

from __future__ import annotations

from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
OMITTED_MARKERS = {"slow", "stress", "exhaustive", "node"}
OMITTED_FOLDERS = {
    *("benchmarks", "client", "cluster", "dashboard", "django_suite", "example", "fuzz"),
    *("management", "multiprocess", "mutate", "node", "sim", "soak"),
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


def omits_path(path: Path) -> bool:
    """Return whether a file or folder has no quick tests, so that pytest need not import it."""
    return _is_in_omitted_folder(path) and not any(
        (ROOT / name.partition("::")[0]).is_relative_to(path) for name in SAMPLE
    )


def includes(item: pytest.Item) -> bool:
    """Return whether a collected test is one of the quick tests."""
    if item.nodeid.startswith(SAMPLE):
        return True
    return OMITTED_MARKERS.isdisjoint(marker.name for marker in item.iter_markers()) and not _is_in_omitted_folder(
        item.path
    )


def _is_in_omitted_folder(path: Path) -> bool:
    match path.parts[len(ROOT.parts) :]:
        case "tests", folder, *_:
            return folder in OMITTED_FOLDERS
    return False
