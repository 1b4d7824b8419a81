"""Smoke run of the benchmark of a node's memory."""

import subprocess
import sys

import pytest

from benchmarks.servers import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.node,
    pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc"),
]

STORE_MIB = 24
"""More than Python's own mapped files, so that the result shows whether the store was filled."""


def test_a_short_run() -> None:
    command = [sys.executable, ROOT / "benchmarks" / "memory.py", f"--megabytes={STORE_MIB}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    _, _, single, member = done.stdout.splitlines()
    for row in (single, member):
        _, *figures = row.strip("| ").split(" | ")
        empty_mib, peak_mib, mapped_mib = map(int, figures)
        assert 0 < empty_mib <= peak_mib
        assert mapped_mib > STORE_MIB
