"""``--check`` says whether a node would take its configuration, and starts nothing."""

from pathlib import Path

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError

from django_keyspace import __version__
from django_keyspace.node.__main__ import main


def test_valid_configuration(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    script = tmp_path / "shop.lua"
    script.write_text("function hello() return 'hello' end\n")
    file = tmp_path / "node.toml"
    file.write_text(f'id = "n1"\ndata = "{tmp_path}/data"\nscripts = ["{script}"]\n')
    assert main(["--config", str(file), "--check"]) == 0
    assert capsys.readouterr().out == (
        f"The configuration is valid: node n1 at 127.0.0.1:7080, data in {tmp_path}/data.\n"
    )
    assert not (tmp_path / "data").exists()


def test_version_shows_the_release(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["--version"])
    assert capsys.readouterr().out == f"django-keyspace {__version__}\n"


@pytest.mark.parametrize(
    ("line", "wanted"),
    [
        ('listen = "127.0.0.1:70800"', "not a valid port"),
        ('scripts = ["bad.lua"]', "bad.lua"),
        ('tls_cert = "missing.pem"\ntls_key = "missing.key"', "missing"),
    ],
)
def test_errors_are_named(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, line: str, wanted: str
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "bad.lua").write_text("function (\n")
    (tmp_path / "node.toml").write_text(f'id = "n1"\ndata = "data"\n{line}\n')
    assert main(["--config", "node.toml", "--check"]) in (1, 2)
    assert wanted in capfd.readouterr().err


def test_management_command_supports_the_check(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    call_command("keyspace_node", "--id", "n1", "--data", str(tmp_path), "--check")
    assert capsys.readouterr().out.startswith("The configuration is valid")
    with pytest.raises(CommandError, match="not a valid port"):
        call_command("keyspace_node", "--id", "n1", "--data", str(tmp_path), "--listen", "a:70800", "--check")
