"""A short soak of a folder, and a test that it detects lost writes."""

from pathlib import Path

import pytest

from .child import INNER
from .folder import FAULTS, FolderSoak
from .workers import Broken

pytestmark = pytest.mark.exhaustive


@pytest.mark.timeout(120)
@pytest.mark.parametrize("seed", [1, 2])
def test_folder_keeps_its_writes_under_process_faults(tmp_path: Path, seed: int) -> None:
    soak = FolderSoak(seed, tmp_path, processes=3)
    report = soak.run(6, say=lambda line: None)
    assert report.faults.total() > 5 and set(report.faults) <= set(FAULTS)
    assert report.done["set"] > 50 and report.done["count"] > 50


@pytest.mark.timeout(120)
def test_a_write_of_a_signal_handler_that_is_lost_is_noticed(tmp_path: Path) -> None:
    soak = FolderSoak(1, tmp_path, processes=1)
    (process,) = soak._processes
    process.inner = 1
    try:
        process.call("set", 0, INNER, (3, 0, b"0"), None, "always")
        with pytest.raises(Broken, match="Signal handlers"):
            soak._check()
    finally:
        process.end()
