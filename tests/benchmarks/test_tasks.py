"""The benchmark of the task backend runs."""

import shutil
import subprocess
import sys

import pytest

from benchmarks import slow_syncs, tasks

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or not shutil.which(slow_syncs.COMPILER), reason="needs Linux and a C compiler"
)


def test_a_folder_has_every_figure() -> None:
    flags = ["--only=folder", "--tasks=10", "--workers=2", "--samples=2", "--idle-seconds=0.5"]
    done = subprocess.run([sys.executable, tasks.__file__, *flags], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    subject, *figures = done.stdout.splitlines()[-1].split()
    assert (subject, len(figures)) == ("folder", 4)
    assert min(map(float, figures[:3])) > 0
