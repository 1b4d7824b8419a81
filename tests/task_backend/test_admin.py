"""The admin's pages, in a site that runs its own tests."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.doc_pages import ROOT

pytestmark = pytest.mark.slow
pytest.importorskip("cronsim")


def run_site_tests(module: str, count: int, folder: Path) -> None:
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "tests.task_backend.admin_site", "SHOP_FOLDER": str(folder)}
    command = [sys.executable, "-m", "django", "test", f"tests.task_backend.{module}"]
    done = subprocess.run(command, env=environment, cwd=ROOT, capture_output=True, text=True, timeout=110)
    assert (done.returncode, f"Ran {count} test" in done.stderr) == (0, True), done.stderr
    assert not (folder / "records").exists(), "the site's tests have used its real store"


def test_the_admin_of_a_site_with_a_subclass(tmp_path: Path) -> None:
    run_site_tests("admin_cases", 8, tmp_path)


@pytest.mark.exhaustive
@pytest.mark.skipif(shutil.which("chromedriver") is None, reason="needs chromium and chromedriver")
def test_the_pages_in_a_browser(tmp_path: Path) -> None:
    pytest.importorskip("selenium")
    run_site_tests("browser_cases", 1, tmp_path)
