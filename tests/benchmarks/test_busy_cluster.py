"""The benchmark of a busy cluster prints its table."""

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks import peers
from benchmarks.servers import ROOT, Workspace
from django_keyspace.node.process import NodeDidNotStart

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="it reads Linux's process clocks")]


def run(*flags: str) -> subprocess.CompletedProcess[str]:
    program = ROOT / "benchmarks" / "busy_cluster.py"
    short = ["--only=cluster", "--rounds=2", "--seconds=0.05", "--workers", "1", "3"]
    return subprocess.run([sys.executable, str(program), *short, *flags], capture_output=True, text=True, timeout=120)


def test_the_table_has_a_row_for_each_number_of_workers() -> None:
    done = run()
    assert done.returncode == 0, done.stderr
    head, _, *rows = (line.strip("| ").split(" | ") for line in done.stdout.splitlines())
    assert [row[:2] for row in rows] == [["1", "Three nodes"], ["3", "Three nodes"]]
    for row in rows:
        cells = dict(zip(head, row, strict=True))
        assert float(cells["Server time per view, µs"].replace(",", "")) > 0
        assert float(cells["Median wait, ms"]) > 0


def test_nodes_import_the_build_that_they_are_given(tmp_path: Path) -> None:
    (tmp_path / "django_keyspace.py").write_text("raise SystemExit('the other build')")
    with Workspace() as workspace, ExitStack() as stack, pytest.raises(NodeDidNotStart, match="the other build"):
        peers.start_nodes("cluster", workspace, stack, root=tmp_path)
