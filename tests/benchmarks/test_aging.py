"""Smoke run of the benchmark of an aged cache."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).resolve().parents[2] / "benchmarks" / "aging.py"


@pytest.mark.exhaustive
def test_a_short_run(tmp_path: Path) -> None:
    result = tmp_path / "out.json"
    command = [sys.executable, PROGRAM, "--megabytes=16", "--turnovers=2", "--seconds=1", f"--json={result}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    figures = json.loads(result.read_text())["Folder"]
    assert 0.9 < figures["Data, times `max_bytes`"] <= figures["File, times `max_bytes`"]
    assert done.stdout.count("\n") == 2 + len(figures)
