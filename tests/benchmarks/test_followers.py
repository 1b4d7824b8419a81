"""Smoke run of the benchmark for nodes that follow a log in etcd."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.node.etcd.servers import needs_etcd

pytestmark = pytest.mark.exhaustive

PROGRAM = Path(__file__).resolve().parents[2] / "benchmarks" / "followers.py"


@needs_etcd
@pytest.mark.slow
def test_follower_cost_is_measured() -> None:
    command = [sys.executable, str(PROGRAM), "--json", "--seconds=1", "--idle-seconds=1", "--rate=0.5", "--keys=100"]
    for _ in range(5):
        ended = subprocess.run(command, capture_output=True, text=True, check=False)
        if "another node began to lead" not in ended.stderr:
            break
    assert ended.returncode == 0, ended.stderr
    found = json.loads(ended.stdout)
    assert found["followers"] == 1 and found["mb_per_s"] > 0 and found["idle_ms_per_s"] > 0
    assert found["local_reads"] > 0 and found["longest_lag_ms"] >= found["lag_ms"] >= 0
