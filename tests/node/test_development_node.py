"""``manage.py keyspace_node`` without a name and a folder."""

from __future__ import annotations

import subprocess
import sys
from itertools import dropwhile, takewhile
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command
from django.utils.module_loading import import_string

from django_keyspace.node.process import node_environment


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
