"""A small cluster's life: no visit fails, and every increment counts once."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).resolve().parents[2] / "benchmarks" / "cluster_life.py"


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_short_run(tmp_path: Path) -> None:
    result = tmp_path / "out.json"
    done = subprocess.run(
        [sys.executable, PROGRAM, "--megabytes=8", f"--json={result}"], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    steps = json.loads(result.read_text())
    assert len(steps) == 7 and steps["Kill each member"]["elections"] >= 1
    assert sum(step["snapshots_mib"] for step in steps.values()) >= 8
