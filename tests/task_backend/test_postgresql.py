"""Tasks follow the transactions of a real PostgreSQL."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.doc_pages import ROOT
from tests.support.postgresql import running_postgresql


@pytest.mark.slow
def test_only_a_certain_commit_releases_a_task(tmp_path: Path) -> None:
    with running_postgresql() as port:
        command = [sys.executable, "-m", "tests.task_backend.postgresql_site", str(port), str(tmp_path / "records")]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {"committed": "SUCCESSFUL", "cut during the commit": "held", "hung": "FAILED"}
