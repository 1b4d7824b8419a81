"""Runs the tests of the page with a site that has an admin."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent.parent


@pytest.mark.exhaustive
@pytest.mark.node
@pytest.mark.slow
@pytest.mark.timeout(400)
def test_the_page_in_the_admin() -> None:
    options = ["-q", "-p", "no:cacheprovider", "-p", "no:xdist", "--ds", "tests.dashboard.settings"]
    command = [sys.executable, "-m", "pytest", *options, "tests/dashboard/pages.py"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    seen = sum(int(number) for number in re.findall(r"(\d+) (?:passed|skipped)", done.stdout))
    assert done.returncode == 0 and seen >= 15, done.stdout[-6000:] + done.stderr[-2000:]


def test_sites_without_an_admin_get_no_model() -> None:
    from django.apps import apps

    assert not list(apps.get_app_config("django_keyspace").get_models())
