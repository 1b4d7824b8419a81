"""The benchmark of Celery's brokers runs, and tells a server's processor time from its worker's."""

import subprocess
import sys

import pytest

from benchmarks import celery_jobs

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.skipif(sys.platform != "linux", reason="it reads Linux's process clocks"),
]


def test_a_folder_is_idle_until_a_worker_polls_it() -> None:
    pytest.importorskip("celery")
    flags = ["--brokers=folder", "--rounds=1", "--jobs=5", "--idle-seconds=0.5"]
    done = subprocess.run([sys.executable, celery_jobs.__file__, *flags], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    busy, idle = (line.split()[1:] for line in done.stdout.splitlines() if line.startswith("folder"))
    assert min(map(float, busy)) > 0
    alone, with_worker = map(float, idle)
    assert alone == 0
    assert with_worker > 0
