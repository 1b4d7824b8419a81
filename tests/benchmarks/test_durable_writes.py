"""The benchmark of durable writes counts the syncs of each store."""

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


def test_each_store_syncs_a_write_and_few_times_for_a_pipeline() -> None:
    flags = ["--only=folder,folder-commit,node,port,sqlite", "--rounds=3", "--seconds=0.1"]
    command = [sys.executable, ROOT / "benchmarks" / "durable_writes.py", *flags]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    costs, busy_cache = (table.splitlines()[2:] for table in done.stdout.split("\n\n"))
    assert (len(costs), len(busy_cache)) == (5, 4)
    for row in costs:
        _, _, alone_syncs, _, pipeline_syncs = row.strip("| ").split(" | ")
        assert 1 <= int(alone_syncs) <= 2 and 1 <= int(pipeline_syncs) < 20, row
