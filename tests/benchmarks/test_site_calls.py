"""The benchmarks of single calls and of a whole site run, and the chart shows their figures."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from benchmarks import chart

FOLDER = Path(__file__).resolve().parents[2] / "benchmarks"
pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="they read Linux's process clocks")]


def run(program: str, folder: Path, *flags: str) -> Any:
    result = folder / "out.json"
    command = [sys.executable, str(FOLDER / program), "--rounds=1", f"--json={result}", *flags]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return json.loads(result.read_text())


def test_calls_and_their_chart(tmp_path: Path) -> None:
    found = run("calls.py", tmp_path, "--quick", "--only=folder,node")
    assert all(row["folder"] > 0 and row["node"] > 0 for row in found.values())
    texts = [element.text for element in ElementTree.fromstring(chart.draw(found))]
    assert f"{found['incr']['node']:,.0f}" in texts


def test_checkpoints(tmp_path: Path) -> None:
    found = run("checkpoints.py", tmp_path, "--writes=20")
    assert all(us > 0 for row in found.values() for us, _ in row.values())


def test_tags(tmp_path: Path) -> None:
    found = run("tags.py", tmp_path, "--quick", "--only=folder")
    assert all(figure > 0 for row in found.values() for figure in row.values())


def test_a_whole_site(tmp_path: Path) -> None:
    found = run("whole_site.py", tmp_path, "--only=request", "--servers=gunicorn", "--workers=1", "--seconds=0.1")
    assert min(found["gunicorn"]["request"].values()) > 0
