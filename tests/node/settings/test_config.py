"""Validation of a node's configuration, and ownership of its data folder."""

import argparse
import json
import logging
import os
import re
import stat
import subprocess
import sys
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.test import override_settings

from django_keyspace.exceptions import ConfigurationError, ForeignStore, StorageError
from django_keyspace.management.commands import keyspace_node
from django_keyspace.node.__main__ import main
from django_keyspace.node.log_format import JsonFormatter
from django_keyspace.node.security.tls import ServerTls
from django_keyspace.node.settings.cli import add_arguments, config_from
from django_keyspace.node.settings.config import NodeConfig, format_address, parse_listen, parse_size
from django_keyspace.node.state.data_folder import DataFolder

SOUND: dict[str, Any] = {"node_id": "n1", "host": "127.0.0.1", "port": 0, "data": "folder"}


@pytest.mark.parametrize("node_id", ["n1", "a", "A.b-c_9", "x" * 64])
@pytest.mark.parametrize("host", ["127.0.0.1", "127.9.9.9", "::1", "localhost"])
def test_valid_configurations(node_id: str, host: str) -> None:
    config = NodeConfig(**SOUND | {"node_id": node_id, "host": host})
    assert config.store_options().durability == "interval"


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"node_id": ""}, "node id"),
        ({"node_id": "x" * 65}, "node id"),
        ({"node_id": "-n"}, "node id"),
        ({"node_id": "n/1"}, "node id"),
        ({"node_id": "n1\n"}, "node id"),
        ({"data": ""}, "--data"),
        ({"host": "0.0.0.0"}, "without a secret"),
        ({"host": "192.168.1.5"}, "without a secret"),
        ({"host": "::"}, "without a secret"),
        ({"host": "cache.example.org"}, "without a secret"),
        ({"port": 70_000}, "port"),
        ({"port": -1}, "port"),
        ({"port": True}, "port"),
        ({"durability": "always"}, "durability"),
        ({"max_bytes": 5}, "max_bytes"),
        ({"databases": 0}, "databases"),
        ({"databases": "16"}, "databases"),
        ({"value_bytes_max": 0}, "value_bytes_max"),
        ({"connections_max": 0}, "connections"),
    ],
)
def test_wrong_configurations(change: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigurationError, match=words):
        NodeConfig(**SOUND | change)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("127.0.0.1:7080", ("127.0.0.1", 7080)),
        ("127.0.0.1:0", ("127.0.0.1", 0)),
        ("localhost", ("localhost", 7080)),
        ("[::1]:99", ("::1", 99)),
        ("[::1]", ("::1", 7080)),
    ],
)
def test_listen(text: str, expected: tuple[str, int]) -> None:
    assert parse_listen(text) == expected
    assert parse_listen(format_address(*expected)) == expected


@pytest.mark.parametrize("text", ["", ":7080", "host:", "host:x", "::1", "[::1", "[::1]7", "host:-1", "host:７"])
def test_wrong_listen(text: str) -> None:
    with pytest.raises(ConfigurationError, match="HOST:PORT"):
        parse_listen(text)


@pytest.mark.parametrize(
    ("text", "size_bytes"),
    [
        ("5", 5),
        ("512M", 512 * 2**20),
        ("1k", 1024),
        ("2GiB", 2**31),
        ("2Gi", 2**31),
        ("1.5Ki", 1536),
        ("1 TB", 2**40),
        (" 7 ", 7),
        ("8B", 8),
        ("1.5G", 3 * 2**29),
        (".5 kb", 512),
        ("0.1K", 102),
    ],
)
def test_sizes(text: str, size_bytes: int) -> None:
    assert parse_size(text) == size_bytes


@pytest.mark.parametrize("text", ["", "x", "1.5", "1,5G", "-1", "5P", "5i", "G"])
def test_wrong_sizes(text: str) -> None:
    with pytest.raises(ConfigurationError, match="size in bytes"):
        parse_size(text)


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ([], "needs --id"),
        (["--id", "n1"], "needs --data"),
        (["--id", "n 1", "--data", "x"], "node id"),
        (["--id", "n1", "--data", "x", "--listen", "0.0.0.0:7080"], "without a secret"),
        (["--id", "n1", "--data", "x", "--max-bytes", "much"], "size in bytes"),
    ],
)
def test_command_line_says_what_is_wrong(flags: list[str], words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(flags) == 2
    assert words in capsys.readouterr().err


def test_management_command_takes_defaults_from_the_settings() -> None:
    with override_settings(KEYSPACE={"NODE": {"ID": "n1", "DATA": "x", "LISTEN": "0.0.0.0:1"}}):
        with pytest.raises(CommandError, match=r"will not listen on '0.0.0.0'"):
            call_command("keyspace_node")
        with pytest.raises(CommandError, match=r"will not listen on '10.0.0.1'"):
            call_command("keyspace_node", "--listen", "10.0.0.1:5")
    with override_settings(KEYSPACE={"NODE": {"LISTENS": "0.0.0.0:1"}}), pytest.raises(CommandError, match="'LISTENS'"):
        call_command("keyspace_node")
    with pytest.raises(CommandError, match="needs --id") as caught:
        call_command("keyspace_node", "--data", "x")
    assert caught.value.returncode == 2


def test_an_unknown_node_setting_ends_the_command_with_the_code_that_stops_restarts(settings, capsys) -> None:
    settings.KEYSPACE = {"NODE": {"ID": "n1", "DATA": "x", "COLOUR": "red"}}
    with pytest.raises(SystemExit) as caught:
        keyspace_node.Command().run_from_argv(["manage.py", "keyspace_node"])
    assert caught.value.code == 2
    assert re.search(r'settings.KEYSPACE\["NODE"\]: .*COLOUR', capsys.readouterr().err)


# --- The data folder


def test_folder_is_private_and_remembers_its_node(tmp_path: Path) -> None:
    path = tmp_path / "a" / "n1"
    DataFolder(str(path), "n1").release()
    assert stat.S_IMODE(path.stat().st_mode) == 0o700
    assert json.loads((path / "node.json").read_text()) == {"format": 1, "node": "n1"}
    DataFolder(str(path), "n1").release()
    with pytest.raises(ConfigurationError, match="belongs to node 'n1', not to 'n2'"):
        DataFolder(str(path), "n2")
    DataFolder(str(path), "n1").release()  # the refused one holds no lock


def test_folder_in_use_names_its_holder(tmp_path: Path) -> None:
    folder = DataFolder(str(tmp_path), "n1")
    with pytest.raises(ConfigurationError, match=rf"in use by node n1 \(process {os.getpid()}\)\. Stop"):
        DataFolder(str(tmp_path), "n1")
    folder.announce("127.0.0.1:7080")
    with pytest.raises(ConfigurationError, match=r"at 127\.0\.0\.1:7080"):
        DataFolder(str(tmp_path), "n2")
    folder.release()
    DataFolder(str(tmp_path), "n1").release()


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("rubbish", "Is .* the data folder of a node"),
        ("[]", "not the identity"),
        ('{"format": 1}', "not the identity"),
        ('{"format": 4, "node": "n1"}', "format 4"),
    ],
)
def test_folder_with_a_foreign_identity_file(tmp_path: Path, text: str, words: str) -> None:
    (tmp_path / "node.json").write_text(text)
    with pytest.raises(ForeignStore, match=words):
        DataFolder(str(tmp_path), "n1")
    assert (tmp_path / "node.json").read_text() == text


def test_folder_that_is_a_file(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StorageError, match="cannot be used"):
        DataFolder(str(tmp_path / "file"), "n1")


# --- Sources of options


@pytest.fixture
def private_file(tmp_path: Path) -> Path:
    file = tmp_path / "secret"
    file.write_text("a secret in a file, with its line break\n")
    file.chmod(0o600)
    return file


def configured(flags: list[str], defaults: dict[str, Any] | None = None, **environment: str) -> NodeConfig:
    parser = argparse.ArgumentParser()
    add_arguments(parser, defaults)
    flags = ["--id", "n1", "--data", "folder", *flags]
    return config_from(vars(parser.parse_args(flags)), defaults, environment)


def test_a_boolean_flag() -> None:
    assert not configured([]).redis_evictable and configured([], {"REDIS_EVICTABLE": True}).redis_evictable
    assert configured(["--redis-evictable", "True"], {"REDIS_EVICTABLE": False}).redis_evictable
    with pytest.raises(ConfigurationError, match="one of true, false"):
        configured([], {"REDIS_EVICTABLE": "never"})


def test_a_member_on_all_interfaces_needs_a_restart() -> None:
    config = configured(["--listen", "0.0.0.0:7080"], KEYSPACE_SECRET="a secret in the environment")
    with pytest.raises(ConfigurationError, match="Restart the node with --advertise HOST:7080"):
        config.require_reachable()


def test_flags_win_over_the_file_and_the_file_over_the_settings(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('listen = "127.0.0.1:2"\nmax_bytes = "2G"\ndatabases = 4\n')
    defaults = {"LISTEN": "127.0.0.1:1", "DATABASES": 3, "DURABILITY": "none"}
    config = configured(["--config", str(file), "--listen", "127.0.0.1:3"], defaults)
    assert (config.port, config.databases, config.durability, config.max_bytes) == (3, 4, "none", 2**31)
    assert configured(["--config", str(file)], defaults).port == 2
    assert configured([], defaults).port == 1
    assert configured([]).port == 7080


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("listen = ", "is not TOML"),
        ('liste = "x"', "unknown settings: liste"),
        ('databases = "4"', "databases must be a whole number"),
        ('durability = "always"', "durability must be one of"),
        (None, "cannot be read"),
    ],
)
def test_wrong_files(tmp_path: Path, content: str | None, words: str) -> None:
    file = tmp_path / "node.toml"
    if content is not None:
        file.write_text(content)
    with pytest.raises(ConfigurationError, match=words):
        configured(["--config", str(file)])


def test_the_secret_comes_from_a_file_or_the_environment(private_file: Path) -> None:
    expected = b"a secret in a file, with its line break"
    assert configured(["--secret-file", str(private_file)]).secret == expected
    assert configured([], KEYSPACE_SECRET_FILE=str(private_file)).secret == expected
    assert configured([], {"SECRET_FILE": private_file}).secret == expected
    assert configured([], KEYSPACE_SECRET="a secret in the environment").secret == b"a secret in the environment"
    assert configured([]).secret is None
    assert "line break" not in repr(configured(["--secret-file", str(private_file)]))
    assert configured(["--secret-file", str(private_file), "--listen", "0.0.0.0:0"]).host == "0.0.0.0"


def test_secrets_that_are_refused(private_file: Path) -> None:
    flags = ["--secret-file", str(private_file)]
    with pytest.raises(ConfigurationError, match="--secret-file and KEYSPACE_SECRET differ"):
        configured(flags, KEYSPACE_SECRET="a secret in the environment")
    with pytest.raises(ConfigurationError, match="must have 16 to 1,024"):
        configured([], KEYSPACE_SECRET="short")
    private_file.chmod(0o644)
    with pytest.raises(ConfigurationError, match="chmod 600"):
        configured(flags)
    private_file.unlink()
    with pytest.raises(ConfigurationError, match="cannot be read"):
        configured(flags)


def test_certificates_that_cannot_be_used(tmp_path: Path) -> None:
    rubbish = tmp_path / "cert.pem"
    rubbish.write_text("rubbish")
    with pytest.raises(ConfigurationError, match="cannot be used"):
        ServerTls(str(rubbish), str(rubbish), None)
    with pytest.raises(ConfigurationError, match="No such file"):
        ServerTls(str(tmp_path / "none.pem"), str(rubbish), None)
    for given in ({"tls_cert": "c"}, {"tls_key": "k"}, {"tls_ca": "a"}):
        with pytest.raises(ConfigurationError, match="TLS needs both"):
            NodeConfig(**SOUND | given)


def test_logs_as_json() -> None:
    try:
        raise ValueError("broken")
    except ValueError:
        record = logging.LogRecord("django_keyspace.node", logging.ERROR, "f", 1, "It is %s", ("käse",), sys.exc_info())
    fields = json.loads(JsonFormatter().format(record))
    assert (fields["level"], fields["logger"], fields["message"]) == ("error", "django_keyspace.node", "It is käse")
    assert "ValueError: broken" in fields["error"]
    assert datetime.fromisoformat(fields["time"]).tzinfo is not None


@pytest.mark.parametrize(
    ("data", "words"),
    [("id = 'é'".encode("cp1252"), "is not UTF-8: line 1"), ("id = 'n1'".encode("utf-16"), "Save it as UTF-8")],
)
def test_configuration_files_that_are_not_utf8(tmp_path: Path, data: bytes, words: str) -> None:
    (tmp_path / "node.toml").write_bytes(data)
    with pytest.raises(ConfigurationError, match=words):
        configured(["--config", str(tmp_path / "node.toml")])


def test_configuration_file_variations(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    text = 'id = "n4"\nscripts = "~/lua"\nlisten = "127.0.0.1:7080"\njoin = ["127.0.0.1:7082", "127.0.0.1:7083"]\n'
    (tmp_path / "node.toml").write_bytes(b"\xef\xbb\xbf" + text.encode())
    found = configured(["--config", str(tmp_path / "node.toml")], KEYSPACE_HTTP_TOKEN="token\n")
    assert found.join == ("127.0.0.1:7082", "127.0.0.1:7083")
    assert (found.scripts, found.http_token) == ((str(tmp_path / "lua"),), "token")


def test_the_same_secret_may_be_given_twice(private_file: Path) -> None:
    flags, text = ["--secret-file", str(private_file)], private_file.read_text()
    assert (
        configured(flags, KEYSPACE_SECRET=text, KEYSPACE_SECRET_FILE=str(private_file)).secret == text.strip().encode()
    )


def test_world_readable_key_is_refused(tmp_path: Path) -> None:
    key = tmp_path / "key.pem"
    key.write_text("key")
    key.chmod(0o644)
    with pytest.raises(ConfigurationError, match="chmod 600"):
        configured(["--tls-cert", str(key), "--tls-key", str(key)])
    key.chmod(0o444)  # as containers mount it
    configured(["--tls-cert", str(key), "--tls-key", str(key)])


def test_a_flag_to_join_wins_over_the_peers_of_a_file(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text('listen = "127.0.0.1:7080"\npeer = ["n2=127.0.0.1:7082"]\n')
    found = configured(["--config", str(tmp_path / "node.toml"), "--join", "127.0.0.1:7082"])
    assert (found.peers, found.join) == ((), ("127.0.0.1:7082",))


@pytest.mark.slow
@pytest.mark.parametrize("is_merged", [True, False])
def test_every_line_of_a_json_log_is_an_object(is_merged: bool, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "django_keyspace.node", "--log-format", "json", "--attended", "--id", "n1"]
    with (tmp_path / "log").open("w") as log:
        output = log if is_merged else subprocess.DEVNULL
        for flags in ([], ["--data", str(tmp_path / "data"), "--listen", "127.0.0.1:0"]):
            # Its input has ended: it stops as soon as it is ready.
            subprocess.run([*command, *flags], stdin=subprocess.DEVNULL, stdout=output, stderr=log, timeout=60)
    lines = [json.loads(line) for line in (tmp_path / "log").read_text().splitlines()]
    assert "needs --data" in lines[0]["message"] and lines[0]["level"] == "critical"
    assert any("address" in line for line in lines) is is_merged
