"""The admin's pages, in a site that runs its own tests."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.doc_pages import ROOT


@pytest.mark.slow
def test_the_admin_of_a_site_with_a_subclass(tmp_path: Path) -> None:
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "tests.task_backend.admin_site", "SHOP_FOLDER": str(tmp_path)}
    command = [sys.executable, "-m", "django", "test", "tests.task_backend.admin_cases"]
    done = subprocess.run(command, env=environment, cwd=ROOT, capture_output=True, text=True, timeout=100)
    assert (done.returncode, "Ran 4 tests" in done.stderr) == (0, True), done.stderr
    assert not (tmp_path / "records").exists(), "the site's tests have used its real store"
