"""The benchmark of an object's size runs, and agrees with the figure in the guide on models."""

import json
import mmap
import re
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import object_size
from tests.support.doc_pages import read


@pytest.mark.slow
@pytest.mark.skipif(mmap.PAGESIZE != 4096, reason="the figure is for pages of 4 KiB")
def test_an_event_takes_the_room_that_the_guide_names(tmp_path: Path) -> None:
    result = tmp_path / "out.json"
    command = [sys.executable, object_size.__file__, "--megabytes=8", "--payload-bytes=100", f"--json={result}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    (measured_bytes,) = json.loads(result.read_text())["That constraint, and a timeout"]
    (documented_kilobytes,) = re.findall(r"Allow (\d+) kB for a small object", read("docs/start/models.md"))
    assert measured_bytes == pytest.approx(int(documented_kilobytes) * 1000, rel=0.1)
