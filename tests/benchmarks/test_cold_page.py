"""The benchmark of a cold page counts the syncs of each server."""

import shutil
import subprocess
import sys

import pytest

from benchmarks.servers import ROOT
from benchmarks.slow_syncs import COMPILER

pytestmark = [
    pytest.mark.slow,
    pytest.mark.node,
    pytest.mark.skipif(sys.platform != "linux" or not shutil.which(COMPILER), reason="it needs Linux and a C compiler"),
]


def test_only_the_flag_makes_the_cache_wait_for_the_disk() -> None:
    command = [
        sys.executable,
        ROOT / "benchmarks" / "cold_page.py",
        "--only=node,node-commit",
        "--rounds=3",
        "--sync-ms=0",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    _, _, *rows = done.stdout.splitlines()
    by_default, with_the_flag = (int(row.strip("| ").rpartition(" ")[2]) for row in rows)
    assert 2 <= by_default < 50
    assert with_the_flag >= 502
