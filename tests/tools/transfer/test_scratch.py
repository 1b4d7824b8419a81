"""Where a restore puts its temporary files, and what it says when that folder is full."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import cache

from django_keyspace.tools.transfer.scratch import scratch_folder
from tests.management.conftest import alias_at, run

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="tmpfs is Linux's")


def test_memory_is_used_only_on_request(monkeypatch: pytest.MonkeyPatch) -> None:
    kinds = subprocess.run(["stat", "-fc%T", "/dev/shm", "/var/tmp"], capture_output=True, text=True).stdout.split()
    if [kind == "tmpfs" for kind in kinds] != [True, False]:
        pytest.skip("needs /dev/shm in memory, and /var/tmp on a disk")
    monkeypatch.setattr(tempfile, "tempdir", "/dev/shm")
    for variable, parent in {"": "/var/tmp", "/no/such/folder": "/var/tmp", "/dev/shm": "/dev/shm"}.items():
        monkeypatch.setenv("TMPDIR", variable)
        with scratch_folder() as folder:
            assert os.path.dirname(folder) == parent


@pytest.mark.slow
@pytest.mark.parametrize(("size", "purpose"), [("4k", "unpack"), ("1m", "unpack"), ("6m", "try the restore")])
def test_a_full_folder_is_named(size: str, purpose: str, tmp_path: Path, settings: Any) -> None:
    (small := tmp_path / "small").mkdir()
    within = ["unshare", "-rm", "sh", "-c", f'mount -t tmpfs -o size={size} none {small} && exec "$@"', "-"]
    if not shutil.which("unshare") or subprocess.run([*within, "true"], capture_output=True).returncode:
        pytest.skip("needs a private tmpfs")
    settings.CACHES = {"default": alias_at(tmp_path / "store", max_bytes=2**23)}
    (tmp_path / "conf.py").write_text(
        f"SECRET_KEY, INSTALLED_APPS, CACHES = {settings.SECRET_KEY!r}, ['django_keyspace'], {settings.CACHES!r}"
    )
    cache.set_many({str(number): os.urandom(100_000) for number in range(40)})
    assert run("keyspace_backup", "--to", tmp_path / "backup").code == 0
    cache.set("later", 1)
    command = [sys.executable, "-m", "django", "keyspace_restore", "backup", "--alias=default", "--replace", "--yes"]
    environment = os.environ | {"TMPDIR": str(small), "DJANGO_SETTINGS_MODULE": "conf"}
    done = subprocess.run([*within, *command], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert f"{small} has no room to {purpose}" in done.stderr and "TMPDIR" in done.stderr
    assert done.returncode == 1 and cache.get("later") == 1
