"""Commands name a missing permission as the cause, instead of raising it or reporting a missing file."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import cache

from django_keyspace._platform import IS_WINDOWS
from django_keyspace.management.development_node import used_databases
from django_keyspace.node.process import node_environment
from django_keyspace.operations import DATABASES_DEFAULT
from tests.management.conftest import alias_at, run

COMMANDS = [
    "keyspace_backup --to CLOSED/file",
    "keyspace_restore CLOSED/file --check",
    "keyspace_restore CLOSED --all",
    "keyspace_restore backup --data CLOSED",
    "keyspace_restore backup --data CLOSED --id n1 --advertise 127.0.0.1:1",
    "keyspace_copy default CLOSED",
    "keyspace_copy default ./copy --mark CLOSED/file",
    "keyspace_import CLOSED",
    "keyspace_salvage CLOSED --to new",
    "keyspace_recover --data CLOSED --look",
    "keyspace_members move n1 127.0.0.1:1 --data CLOSED",
    "keyspace_cluster --data CLOSED --port 0 --once",
]
PROGRAM = """
import io, json, os, socket, sys, tempfile
import django
from django.conf import settings
from django.core.cache import cache
from django.core.management import CommandError, call_command, load_command_class

alias = {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": "./store"}
aliases = {"default": alias, "records": alias | {"LOCATION": "./closed/records"}}
settings.configure(SECRET_KEY="k", INSTALLED_APPS=["django_keyspace"], CACHES=aliases)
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
    os.mkdir("read-only", 0o500)
    os.close(os.open("closed.mark", os.O_CREAT, 0))
    os.mkdir("member")  # as another user sees the folder of a running member
    os.close(os.open("member/node.json", os.O_CREAT, 0))
    listener = socket.socket(socket.AF_UNIX)
    listener.bind("member/node.sock")
    listener.listen()
    os.chmod("member/node.sock", 0)
    cache.set("key", 1)
    call_command("keyspace_backup", "--alias", "default", "--to", "backup", verbosity=0)
    for words in commands:
        try:
            call_command(*(word.replace("HERE", folder) for word in words), stdout=io.StringIO())
            errors.append("")
        except CommandError as error:
            errors.append(str(error))
    cache.shutdown()
    os.rmdir("closed")
print(json.dumps(errors))
"""


pytestmark = pytest.mark.skipif(IS_WINDOWS, reason="a folder's mode has no effect on Windows")


def errors_of(lines: list[str], folder: Path) -> dict[str, str]:
    """Run the commands in one process of a user other than root. Returns the error of each."""
    environment = node_environment()
    environment.pop("TMPDIR", None)  # pytest's folder is private
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, *lines], cwd=folder, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return dict(zip(lines, json.loads(done.stdout), strict=True))


@pytest.mark.slow
def test_a_closed_folder_is_named_as_the_cause(tmp_path: Path) -> None:
    lines = [line.replace("CLOSED", path) for line in COMMANDS for path in ("./closed", "./closed/below")]
    lines += ["keyspace_copy default records", "keyspace_copy default ./closed/records"]
    errors = errors_of(lines, tmp_path)
    assert {line: error for line, error in errors.items() if "closed" not in error} == {}
    assert {line: error for line, error in errors.items() if "Permission denied" not in error} == {}


@pytest.mark.slow
def test_the_remedy_is_another_user_and_not_a_start_or_a_disk(tmp_path: Path) -> None:
    lines = [
        "keyspace_backup --location ./member --to file",
        "keyspace_get key --location keyspace+unix://HERE/member/node.sock",
        "keyspace_recover --data member --look",
        "keyspace_backup --to read-only/file",
        "keyspace_copy default ./copy --mark closed.mark",
    ]
    errors = errors_of(lines, tmp_path)
    assert {line: error for line, error in errors.items() if "Permission denied" not in error} == {}
    assert {line: error for line, error in errors.items() if " user" not in error} == {}


def test_a_development_node_in_a_closed_folder_is_not_taken_for_empty(tmp_path: Path) -> None:
    folder = tmp_path / "keyspace-node"
    assert used_databases(folder) == set()
    folder.mkdir(mode=0)
    user = os.geteuid()
    if user == 0:  # permissions do not stop root
        os.seteuid(65534)
    try:
        used = used_databases(folder)
    finally:
        os.seteuid(user)
        folder.rmdir()
    assert used == set(range(DATABASES_DEFAULT))


@pytest.mark.skipif(IS_WINDOWS or os.getuid() != 0, reason="only root can change its real user")
@pytest.mark.slow
def test_a_backup_goes_wherever_the_system_lets_it(tmp_path: Path, settings: Any) -> None:
    """``os.access`` denies what a process may do through its effective user or its capabilities."""
    settings.CACHES = {"default": alias_at(tmp_path / "store")}
    cache.set("key", 1)
    os.setreuid(65534, 0)
    try:
        ran = run("keyspace_backup", "--to", tmp_path / "backup")
    finally:
        os.setreuid(0, 0)
    assert ran.code == 0, ran.error
