"""The comparison of processor times runs, and refuses what it does not know."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

PROGRAM = Path(__file__).resolve().parents[2] / "benchmarks" / "processor_time.py"


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, str(PROGRAM), *arguments], capture_output=True, text=True, check=False)


def test_a_folder_beside_locmem() -> None:
    ended = run("--only", "folder", "--rounds", "1")
    assert ended.returncode == 0, ended.stderr
    rows = ended.stdout.splitlines()[2:]
    assert [row.split(" | ")[0] for row in rows] == [
        f"| a folder: {call}" for call in ("get", "set", "get_many (100)", "set_many (100)")
    ]
    assert all(re.search(r"\| [\d.,]+ \| LocMemCache \| [\d.,]+ \| [\d.]+ \|  \| [\d.]+ \|$", row) for row in rows)


def test_an_unknown_comparison_is_refused() -> None:
    ended = run("--only", "folder,disk")
    assert ended.returncode == 2 and "--only takes folder,node,many,cluster" in ended.stderr
