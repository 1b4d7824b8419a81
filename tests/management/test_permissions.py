"""Commands name a missing permission as the cause, instead of raising it or reporting a missing file."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from django_keyspace._platform import IS_WINDOWS
from django_keyspace.node.process import node_environment

COMMANDS = [
    "keyspace_backup --to CLOSED/file",
    "keyspace_restore CLOSED/file --check",
    "keyspace_restore CLOSED --all",
    "keyspace_restore backup --data CLOSED",
    "keyspace_restore backup --data CLOSED --id n1 --advertise 127.0.0.1:1",
    "keyspace_copy default CLOSED",
    "keyspace_copy default ./copy --mark CLOSED/file",
    "keyspace_salvage CLOSED --to new",
    "keyspace_recover --data CLOSED --look",
    "keyspace_members move n1 127.0.0.1:1 --data CLOSED",
    "keyspace_cluster --data CLOSED --port 0 --once",
]
PROGRAM = """
import io, json, os, sys, tempfile
import django
from django.conf import settings
from django.core.cache import cache
from django.core.management import CommandError, call_command, load_command_class

alias = {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": "./store"}
settings.configure(SECRET_KEY="k", INSTALLED_APPS=["django_keyspace"], CACHES={"default": alias})
django.setup()
commands = [line.split() for line in sys.argv[1:]]
for name, *_ in commands:
    load_command_class("django_keyspace", name)  # another user may be unable to read the package
if os.getuid() == 0:  # permissions do not stop root
    os.setuid(65534)
errors = []
with tempfile.TemporaryDirectory() as folder:
    os.chdir(folder)
    os.mkdir("closed", 0)
    cache.set("key", 1)
    call_command("keyspace_backup", "--to", "backup", verbosity=0)
    for words in commands:
        try:
            call_command(*words, stdout=io.StringIO())
            errors.append("")
        except CommandError as error:
            errors.append(str(error))
    cache.shutdown()
    os.rmdir("closed")
print(json.dumps(errors))
"""


@pytest.mark.slow
@pytest.mark.skipif(IS_WINDOWS, reason="a folder's mode has no effect on Windows")
def test_a_closed_folder_is_named_as_the_cause(tmp_path: Path) -> None:
    lines = [line.replace("CLOSED", path) for line in COMMANDS for path in ("./closed", "./closed/below")]
    environment = node_environment()
    environment.pop("TMPDIR", None)  # pytest's folder is private
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, *lines], cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    for line, error in zip(lines, json.loads(done.stdout), strict=True):
        assert "closed" in error and "Permission denied" in error, (line, error)
