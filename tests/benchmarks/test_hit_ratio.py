"""Smoke run of the hit ratio benchmark, which requests the same pages from each cache."""

import json
import subprocess
import sys
from itertools import islice
from pathlib import Path

import pytest

from benchmarks.hit_ratio import (
    BYTES_LEAST,
    BYTES_MOST,
    CODE_BYTES,
    CODE_PATTERNS,
    PAGES,
    PATTERNS,
    page_bytes,
    requests,
)

pytestmark = pytest.mark.exhaustive

PROGRAM = Path(__file__).resolve().parents[2] / "benchmarks" / "hit_ratio.py"


@pytest.mark.parametrize("pattern", PATTERNS)
def test_requests_are_the_same_each_time(pattern: str) -> None:
    asked = list(islice(requests(pattern, 20_000), 16_000))
    assert asked == list(islice(requests(pattern, 20_000), 16_000))
    assert len(set(asked)) < 15_000
    assert (max(asked) >= PAGES) is (pattern in ("crawler", "site", *CODE_PATTERNS))
    sizes = [page_bytes(pattern, page) for page in asked[:100]]
    assert (CODE_BYTES if pattern in CODE_PATTERNS else BYTES_LEAST) <= min(sizes) <= max(sizes) <= BYTES_MOST


def test_a_short_run(tmp_path: Path) -> None:
    result = tmp_path / "out.json"
    command = [
        sys.executable,
        str(PROGRAM),
        "--only=folder,node",
        "--patterns=site",
        "--requests=600",
        "--megabytes=1",
        f"--json={result}",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    rows = json.loads(result.read_text())
    assert [(row["pattern"], row["subject"]) for row in rows] == [("site", "folder"), ("site", "node")]
    assert all(0 < row["hit_ratio"] < 1 and row["megabytes"] > 0 for row in rows)
    assert done.stdout.count("\n") == 3
