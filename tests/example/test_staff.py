"""The example site's list of staff follows the database through ``tags.track()``."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.example.conftest import PROJECT

VISIT = """
from django.contrib.auth.models import Group, User
from django.core.management import call_command
from django.test import Client

call_command("check", fail_level="WARNING")
call_command("migrate", verbosity=0)
ada, client = User.objects.create(username="ada", is_staff=True), Client(SERVER_NAME="localhost")
assert client.get("/staff/").status_code == 302
client.force_login(ada)
first = client.get("/staff/").text
assert "ada: no group" in first
Client().force_login(ada)
assert client.get("/staff/").text == first, "a login has dropped the list"
ada.groups.create(name="editors")
assert "ada: editors" in client.get("/staff/").text
Group.objects.update(name="authors")
assert "ada: authors" in client.get("/staff/").text
"""


@pytest.mark.slow
@pytest.mark.exhaustive
def test_the_list_follows_changes_and_survives_a_login(tmp_path: Path) -> None:
    command = [sys.executable, PROJECT / "manage.py", "shell", "--settings=docsite.with_admin", "-c", VISIT]
    environment = os.environ | {"DEMO_CACHE": str(tmp_path / "cache")}
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
