"""What all commands share: Django's standard flags, and locations that mean what they mean in the settings."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import cache
from django.core.management import CommandError, call_command, get_commands, load_command_class

from django_keyspace import keyspace, kyoto
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.management.commands import keyspace_count
from django_keyspace.management.commands.keyspace_members import ACTIONS
from django_keyspace.testing import RunningNode
from tests.management.conftest import alias_at, run

REQUIRED = {
    "keyspace_adopt": "records",
    "keyspace_backup": "--to file",
    "keyspace_clear": "--database 0",
    "keyspace_copy": "from to",
    "keyspace_get": "key",
    "keyspace_import": "source",
    "keyspace_load_models": "file",
    "keyspace_monitoring": "alerts",
    "keyspace_recover": "--data folder",
    "keyspace_restore": "file",
    "keyspace_salvage": "folder --to other",
    "keyspace_set": "key value",
    "keyspace_ttl": "key",
}
MEMBER_ARGUMENTS = {"list": "", "create": "", "move": "n1 127.0.0.1:1"}
LINES = [
    *(f"{name} {REQUIRED.get(name, '')}" for name in get_commands() if "keyspace_" in name and "members" not in name),
    *(f"keyspace_members {action} {MEMBER_ARGUMENTS.get(action, 'n1')}" for action in ACTIONS),
]
STANDARD = [
    "-v",
    "0",
    "--settings",
    "site",
    "--pythonpath",
    "src",
    "--traceback",
    "--no-color",
    "--force-color",
    "--skip-checks",
]
SPELLINGS = ["~/cache", "embedded:~/cache", " EMBEDDED:~/cache\n", "embedded://{home}/cache", "{home}/cache/ "]


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A home folder, beside a working directory that must stay empty."""
    for name in ("home", "shell"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "shell")
    yield tmp_path / "home"
    assert os.listdir(tmp_path / "shell") == []


@pytest.mark.parametrize("line", sorted(LINES))
def test_standard_flags_work_before_and_after_the_arguments(line: str) -> None:
    name, *words = line.split()
    parser = load_command_class("django_keyspace", name).create_parser("manage.py", name)
    assert parser.parse_args(words).verbosity == 1
    for arguments in (words + STANDARD, STANDARD + words):
        found = parser.parse_args(arguments)
        assert (found.verbosity, found.settings, found.pythonpath) == (0, "site", "src")
        assert found.traceback and found.no_color and found.force_color and found.skip_checks


def test_a_subclass_gets_command_errors_from_handle(tmp_path: Path) -> None:
    class Tolerant(keyspace_count.Command):
        def handle(self, *args: Any, **options: Any) -> None:
            with pytest.raises(CommandError, match="no database 99"):
                super().handle(*args, **options)

    cache.set("key", 1)
    call_command(Tolerant(), database=99)


def test_a_stored_key_given_to_an_alias_gets_a_hint(capsys: pytest.CaptureFixture[str]) -> None:
    cache.set("news:1", 1)
    for words in (["keyspace_count"], ["keyspace_keys"], ["keyspace_delete", "--prefix"]):
        call_command(*words, ":1:news:")
        assert "write 'news:' instead" in capsys.readouterr().err
    assert "write 'news:1' instead" in (run("keyspace_get", ":1:news:1").error or "")
    assert run("keyspace_ttl", "other").error == "There is no key 'other'."


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_commands_find_the_folder_of_the_settings(spelling: str, home: Path, settings: Any) -> None:
    location = spelling.format(home=home)
    settings.CACHES = {"default": alias_at(location)}
    cache.set("key", 1)
    assert run("keyspace_count", "--location", location).out == "1\n"
    assert run("keyspace_count", location=home / "cache").out == "1\n"
    assert run("keyspace_backup", "--location", location, "--to=~/backup").code == 0
    assert run("keyspace_copy", location, location.replace("/cache", "/copy")).code == 0
    assert run("keyspace_count", "--location", home / "copy").out == "1\n"
    assert run("keyspace_restore", "~/backup", "--data", location.replace("/cache", "/restored")).code == 0
    assert run("keyspace_salvage", location.replace("/cache", "/restored"), "--to", "embedded:~/saved").code == 0
    settings.CACHES = {"default": alias_at(home / "imported")}
    assert run("keyspace_import", "embedded:~/saved").code == 0
    assert cache.get("key") == 1


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_clients_find_the_folder_of_the_settings(spelling: str, home: Path, settings: Any) -> None:
    location = spelling.format(home=home)
    settings.CACHES = {"default": alias_at(location)}
    cache.set("key", "value")
    assert keyspace.Client(location).get(":1:key") == "value"
    assert kyoto.KyotoTycoon(location).count() == 1


@pytest.mark.parametrize("location", ["redis://127.0.0.1/0", "file:///srv/cache", "keyspace:/127.0.0.1:1", "embedded:"])
def test_locations_refused_by_the_settings_are_refused_everywhere(location: str, home: Path) -> None:
    cache.set("key", 1)
    for words in (
        ("keyspace_count", "--location"),
        ("keyspace_copy", "default"),
        ("keyspace_members", "list", "--location"),
    ):
        assert f"LOCATION {location!r}" in (run(*words, location).error or "")
    for client in (keyspace.Client, kyoto.KyotoTycoon):
        with pytest.raises(ConfigurationError, match="LOCATION"):
            client(location)


@pytest.mark.node
@pytest.mark.parametrize("spelling", ["{}", " {} ", "{}/1", "KEYSPACE://{}/0\n"])
def test_commands_find_the_node_of_the_settings(spelling: str, one_node: RunningNode, home: Path) -> None:
    location = spelling.format(one_node.location.split("/")[2])
    assert run("keyspace_count", "--location", location).code == 0
    assert "runs alone" in (run("keyspace_members", "list", "--location", location).error or "")
    assert "address of a node" in (run("keyspace_restore", "file", "--data", location).error or "")


@pytest.mark.slow
def test_settings_flag_without_manage_py(tmp_path: Path) -> None:
    caches = {"default": alias_at(tmp_path / "cache")}
    (tmp_path / "shop_settings.py").write_text(f"SECRET_KEY = 'k' * 50\nCACHES = {caches!r}")

    def command(module: str) -> subprocess.CompletedProcess[str]:
        words = ["keyspace_set", "key", "value", f"--settings={module}", "--pythonpath", str(tmp_path)]
        return subprocess.run(
            [sys.executable, "-m", "django_keyspace.management", *words], capture_output=True, text=True, timeout=60
        )

    assert command("shop_settings").stdout == "key is stored.\n"
    assert command("missing").stderr == "The settings cannot be loaded: No module named 'missing'\n"


def test_help_keeps_its_paragraphs() -> None:
    text = (
        load_command_class("django_keyspace", "keyspace_top").create_parser("manage.py", "keyspace_top").format_help()
    )
    assert "\n\nCalls are counted" in text and "\n\nWithout a site" in text
