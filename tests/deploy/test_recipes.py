"""Runs the commands and the shutdown handler of docs/deploy/one-host.md."""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from django_keyspace.store import forget_store, open_store
from django_keyspace.testing import running_node
from tests.support.doc_pages import blocks, read

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="the recipes are for Linux")]
PAGE = read("docs/deploy/one-host.md")
GUIDE = read("docs/start/guide.md")
BACKUPS = read("docs/operate/backups.md")
SETTINGS = """
import os
SECRET_KEY, INSTALLED_APPS = "k" * 50, ["django_keyspace"]
def alias(name, database, backend, **options):
    node = os.environ.get("CACHE_LOCATION")
    location = f"{node}/{database}" if node else os.path.abspath(name)
    return {name: {"BACKEND": f"django_keyspace.backend.{backend}", "LOCATION": location, "OPTIONS": options}}
CACHES = alias("default", 0, "KeyspaceCache") | alias("records", 1, "DurableCache")
CACHES |= alias("kept", 2, "KeyspaceCache", evictable=False)
"""
WRITE = "for n in range(3): [one.set('n', n) for one in caches.all()]"
READ = "print([one.get('n') for one in caches.all()])"


class Host:
    def __init__(self, root: Path) -> None:
        self.root = root
        (root / "conf.py").write_text(SETTINGS)
        (root / "manage.py").write_text("from django.core import management; management.execute_from_command_line()")
        (root / "env").write_text("DJANGO_SETTINGS_MODULE=conf\n")
        (script,) = (block.text for block in blocks(GUIDE) if block.text.startswith("#!/bin/sh"))
        (root / "shop-manage").write_text(self._localize(script))

    def _localize(self, text: str) -> str:
        text = re.sub(r"\S*shop-manage", "sh shop-manage", text.replace(r"\%", "%"))
        text = re.sub(r"\S*\.venv/bin/python", sys.executable, text)
        return re.sub("/srv/shop/current|/etc/shop|/backup/shop", str(self.root), text)

    def shell(self, line: str, **variables: str) -> None:
        """Run a line with as little of an environment as cron gives it."""
        environment = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ} | variables
        subprocess.run(["sh", "-c", self._localize(line)], cwd=self.root, env=environment, check=True)

    def site(self, code: str, exit_code: int = 0) -> str:
        environment = os.environ | dict(line.split("=") for line in (self.root / "env").read_text().split())
        command = [sys.executable, "-c", f"from django.core.cache import caches\n{code}"]
        done = subprocess.run(command, cwd=self.root, env=environment, capture_output=True, text=True)
        assert done.returncode == exit_code, done.stderr
        return done.stdout.strip()

    def write_and_end_like_uvicorn(self, then: str = "") -> None:
        self.site(f"{WRITE}\n{then}\nimport signal; signal.raise_signal(signal.SIGTERM)", -signal.SIGTERM)

    def after_stop(self) -> None:
        (line,) = re.findall("^ExecStopPost=-(.*)", PAGE, re.MULTILINE)
        self.shell(f"{line} || true", DJANGO_SETTINGS_MODULE="conf")

    def reboot(self) -> None:
        for file in self.root.glob("*/keyspace.json"):
            file.write_text(json.dumps(json.loads(file.read_text()) | {"boot_id": "an earlier one"}))


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


def test_the_unit_keeps_everything_across_a_reboot(host: Host) -> None:
    host.write_and_end_like_uvicorn()
    host.after_stop()
    host.reboot()
    assert host.site(READ) == "[2, 2, 2]"


def test_only_the_last_reader_marks_a_folder_clean(host: Host) -> None:
    store = open_store(host.root / "default")
    store.read("status")
    host.write_and_end_like_uvicorn()
    host.after_stop()
    assert store.folder.refresh().clean is False
    forget_store(store)
    host.reboot()
    assert host.site(READ) == "[2, 2, 2]"


def test_a_reader_that_cannot_tell_the_boot_vouches_for_nothing(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.write_and_end_like_uvicorn()
    host.reboot()
    monkeypatch.setattr("django_keyspace.store.files.folder.boot_id", lambda: "")
    store = open_store(host.root / "default")
    assert store.read("status")["records"] == 1
    forget_store(store)
    assert store.folder.refresh().clean is False


def test_a_reader_leaves_a_failed_sync_alone(host: Host) -> None:
    host.write_and_end_like_uvicorn()
    (mark := host.root / "kept/keyspace.failed").touch()
    host.after_stop()
    assert mark.exists() and not json.loads(mark.with_suffix(".json").read_text())["clean"]


def test_the_lifespan_handler_keeps_everything_across_a_reboot(host: Host) -> None:
    (recipe,) = (block.text for block in blocks(PAGE) if "lifespan" in block.text)
    server = """
import asyncio
events = asyncio.Queue()
for name in ("startup", "shutdown"):
    events.put_nowait({"type": f"lifespan.{name}"})
asyncio.run(application({"type": "lifespan"}, events.get, asyncio.Queue().put))
"""
    host.write_and_end_like_uvicorn(recipe + server)
    host.reboot()
    assert host.site(READ) == "[2, 2, 2]"


@pytest.mark.node
def test_the_records_follow_the_site_to_a_node(host: Host) -> None:
    (copy,) = re.findall("^python manage.py (keyspace_copy records keyspace:.*)", BACKUPS, re.MULTILINE)
    host.site(WRITE)
    with running_node() as node:
        host.shell(f"shop-manage {copy.replace('10.0.0.1:7080', node.address)}")
        with (host.root / "env").open("a") as file:
            file.write(f"CACHE_LOCATION=keyspace://{node.address}\n")
        assert host.site(READ) == "[None, 2, None]"


@pytest.mark.node
def test_the_backup_follows_the_site_to_a_node(host: Host) -> None:
    (backup,) = re.findall(r"^python manage.py (keyspace_backup .*\.keyspace)$", BACKUPS, re.MULTILINE)
    (rollback_flags,) = re.findall(
        "^python manage.py keyspace_restore .* (--alias .* --replace)", BACKUPS, re.MULTILINE
    )
    restore = f"keyspace_restore {backup.split()[-1]} {rollback_flags}"
    with running_node() as node:
        with (host.root / "env").open("a") as file:
            file.write(f"CACHE_LOCATION=keyspace://{node.address}\n")
        host.site(WRITE)
        host.shell(f"shop-manage {backup}")
        host.site("for one in caches.all(): one.set('n', 9)")
        host.shell(f"shop-manage {restore} --yes")
        assert host.site(READ) == "[9, 2, 9]"
        (clear,) = re.findall("^python manage.py (keyspace_clear .*)", BACKUPS, re.MULTILINE)
        host.shell(f"shop-manage {clear} --yes")
        assert host.site(READ) == "[None, 2, 9]"
