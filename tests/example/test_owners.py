"""A bookmark stays with its visitor, whatever they do in the admin."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.example.conftest import PROJECT

pytestmark = pytest.mark.slow

LOG_IN = """
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client

call_command("migrate", verbosity=0)
ada, grace = (User.objects.create_superuser(name) for name in ("ada", "grace"))
client = Client(SERVER_NAME="localhost")
client.force_login(ada)
fields = {"module": "json", "shelf": "later", "stars": "3"}
"""
LOG_OUT = """
client.post("/bookmarks/new/", fields)
old_session_key = client.session.session_key
client.post("/admin/logout/")
assert ">json<" in client.get("/bookmarks/").text, "lost at the logout"
assert client.get("/staff/").status_code == 302, "still logged in"
assert not client.session.exists(old_session_key)
for user in (ada, grace):
    client.force_login(user)
assert ">json<" in client.get("/bookmarks/").text, "lost at the change of user"
"""
ADD_IN_ADMIN = """
assert client.post("/admin/reader/bookmark/add/", fields).status_code == 302
assert ">json<" in client.get("/bookmarks/").text, "it has no owner"
assert "for json already exists" in client.post("/admin/reader/bookmark/add/", fields).text, "saved twice"
long_note = fields | {"module": "stat", "note": "line\\r\\n" * 99 + "12345"}
assert client.post("/admin/reader/bookmark/add/", long_note).status_code == 302, "line breaks count twice"

colleague = Client(SERVER_NAME="localhost")
colleague.force_login(grace)
page = colleague.get("/admin/reader/bookmark/1/change/")
assert "View on site" not in page.text, "a link to a page that only the owner can open"
form = page.context_data["adminform"].form
changed = fields | {"note": "from grace", "revision": form["revision"].value()}
assert colleague.post("/admin/reader/bookmark/1/change/", changed).status_code == 302
assert "from grace" in client.get("/bookmarks/").text, "an edit has changed the owner"
"""


def run_in_site(code: str, folder: Path) -> None:
    command = [sys.executable, PROJECT / "manage.py", "shell", "--settings=docsite.with_admin", "-c", LOG_IN + code]
    environment = os.environ | {"DEMO_CACHE": str(folder / "cache")}
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr


def test_bookmarks_survive_a_logout(tmp_path: Path) -> None:
    run_in_site(LOG_OUT, tmp_path)


def test_a_bookmark_from_the_admin_belongs_to_whoever_added_it(tmp_path: Path) -> None:
    run_in_site(ADD_IN_ADMIN, tmp_path)
