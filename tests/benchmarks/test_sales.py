"""Smoke run of the comparison of kv.atomic() with transactions of databases."""

import subprocess
import sys

import pytest

from benchmarks import sales


@pytest.mark.slow
def test_a_small_run_sells_all_seats() -> None:
    command = [sys.executable, sales.__file__, "--seats=10", "--sellers=2", "--only", "folder", "sqlite"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=90)
    assert done.returncode == 0, done.stderr
    assert [row.split()[0] for row in done.stdout.splitlines()[1:]] == ["folder", "sqlite"]
