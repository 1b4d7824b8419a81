"""``manage.py keyspace_node`` without a name and a folder."""

import shlex
import subprocess
import sys
from itertools import dropwhile, takewhile
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command
from django.utils.module_loading import import_string

from django_keyspace.node.process import free_ports, node_environment


def test_the_defaults(settings, tmp_path: Path, capsys) -> None:
    settings.BASE_DIR = tmp_path
    call_command("keyspace_node", "--check")
    assert f"node dev at 127.0.0.1:7080, data in {tmp_path / 'keyspace-node'}" in capsys.readouterr().out


def test_the_port_flag(capsys) -> None:
    call_command("keyspace_node", "--port=7090", "--check")
    assert "node dev at 127.0.0.1:7090" in capsys.readouterr().out


@pytest.mark.parametrize("flags", ["--id=n1", "--data=x", "--data=", "--listen=0.0.0.0:1", "--join=127.0.0.1:1"])
def test_a_deployment_gets_no_defaults(flags: str) -> None:
    with pytest.raises(CommandError, match=r"needs --.*--id NAME --data DIR"):
        call_command("keyspace_node", flags, "--check")


@pytest.mark.slow
@pytest.mark.node
def test_the_printed_settings_work_and_the_data_survives_a_restart(tmp_path: Path) -> None:
    (tmp_path / "site_settings.py").write_text("INSTALLED_APPS = ['django_keyspace']\nSECRET_KEY = 'x'\n")
    command = [sys.executable, "-m", "django", "keyspace_node", "--settings=site_settings", "--listen=0"]
    for starts in (1, 2):
        with subprocess.Popen(command, cwd=tmp_path, env=node_environment(), stdout=subprocess.PIPE, text=True) as node:
            try:
                lines = takewhile("}\n".__ne__, dropwhile("CACHES = {\n".__ne__, node.stdout))
                exec("".join(lines) + "}", printed := {})
                entry = printed["CACHES"]["default"]
                assert import_string(entry["BACKEND"])(entry["LOCATION"], {}).incr("starts", default=0) == starts
            finally:
                node.terminate()
        assert node.returncode == 0


def start_in_site(folder: Path, first_lines: str) -> subprocess.CompletedProcess[str]:
    """Run ``keyspace_node`` in a site that cannot start it."""
    (port,) = free_ports(1)
    alias = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": f"keyspace://127.0.0.1:{port}/0"}
    (folder / "conf.py").write_text(f"INSTALLED_APPS = ['django_keyspace']\nCACHES = {{'default': {alias}}}\n")
    (folder / "manage.py").write_text(
        f"{first_lines}\nfrom django.core import management\nmanagement.execute_from_command_line()"
    )
    command = [sys.executable, "manage.py", "keyspace_node", f"--port={port}"]
    environment = node_environment() | {"DJANGO_SETTINGS_MODULE": "conf"}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=120)


@pytest.mark.slow
def test_a_site_that_needs_the_node_to_start_is_told_how_to_run_it(tmp_path: Path) -> None:
    done = start_in_site(tmp_path, "from django.core.cache import cache\ncache.add('visits', 0)")
    assert "python -m django_keyspace.node" in done.stderr.splitlines()[-1]


@pytest.mark.slow
@pytest.mark.node
def test_under_gevent_the_error_has_a_command_that_works(tmp_path: Path) -> None:
    pytest.importorskip("gevent")
    pytest.importorskip("uvloop")
    done = start_in_site(tmp_path, "from gevent import monkey\nmonkey.patch_all()")
    assert done.returncode == 2 and "Traceback" not in done.stderr and "gevent" in done.stderr
    command = shlex.split(done.stderr.splitlines()[-1])
    with subprocess.Popen(command, env=node_environment(), stdout=subprocess.PIPE, text=True) as node:
        try:
            assert node.stdout.readline() == "Node dev is ready\n"
        finally:
            node.terminate()
