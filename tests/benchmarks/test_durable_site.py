"""Smoke run of the comparison of sessions and checkouts with those of databases."""

import shutil
import subprocess
import sys

import pytest

from benchmarks import durable_site
from benchmarks.slow_syncs import COMPILER

pytestmark = [
    pytest.mark.slow,
    pytest.mark.node,
    pytest.mark.skipif(sys.platform != "linux" or not shutil.which(COMPILER), reason="it needs Linux and a C compiler"),
]


def test_a_small_run_prints_both_tables() -> None:
    flags = ["--only", "folder", "node", "sqlite", "--workers=2", "--rounds=1", "--seconds=0.2"]
    done = subprocess.run([sys.executable, durable_site.__file__, *flags], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    rates, waits = (table.splitlines()[2:] for table in done.stdout.strip().split("\n\n"))
    rows = [row.strip("| ").split(" | ") for row in rates + waits]
    assert [title for title, _, _ in rows] == ["Folder", "Node", "SQLite"] * 2
    assert all(float(figure.replace(",", "")) > 0 for row in rows for figure in row[1:])
