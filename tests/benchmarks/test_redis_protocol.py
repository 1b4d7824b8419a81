"""Smoke run of the comparison with Redis."""

import json
import shutil
from pathlib import Path

import pytest

from benchmarks import redis_protocol

pytestmark = [pytest.mark.exhaustive, pytest.mark.node]


@pytest.mark.skipif(shutil.which("redis-benchmark") is None, reason="Redis is not installed")
def test_a_quick_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert redis_protocol.main(["--quick", "--json", str(tmp_path / "out.json")]) == 0
    rows = json.loads((tmp_path / "out.json").read_text())
    assert {(row["command"], row["pipeline"]) for row in rows} == {
        (command, pipeline) for command in ("get", "set", "incr") for pipeline in (1, 16)
    }
    assert all(row["node"] > 0 and row["redis"] > 0 for row in rows)
    assert "ratio" in capsys.readouterr().out
