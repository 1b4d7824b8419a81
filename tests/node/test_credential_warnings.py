"""A node warns if its files would not give a restart what it has loaded."""

from __future__ import annotations

import os
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from django_keyspace.node.__main__ import main
from django_keyspace.node.cli import config_from
from django_keyspace.node.config import NodeConfig
from django_keyspace.node.credential_reload import CredentialReloader
from django_keyspace.node.process import option_flags
from django_keyspace.node.tls import ServerTls
from tests.certificates import Certificates

SECRET = "old-" * 8
SPOILERS = {
    "Send the node SIGHUP": lambda path: path.write_text("new-" * 8),
    "chmod 600": lambda path: path.chmod(0o644),
    "cannot find": lambda path: path.unlink(),
    "no valid secret": lambda path: path.write_text("new-"),
}


def reloader_of(path: Path) -> CredentialReloader:
    config = NodeConfig("n1", "127.0.0.1", 7080, "data", secret=SECRET.encode(), secret_file=str(path))
    return CredentialReloader(config, None)


@pytest.fixture
def secret_file(tmp_path: Path) -> Path:
    path = tmp_path / "secret"
    path.write_text(f"# A later comment\n{SECRET}\n")
    path.chmod(0o600)
    return path


@pytest.mark.parametrize("words", SPOILERS)
def test_a_changed_secret_file(words: str, secret_file: Path) -> None:
    credentials = reloader_of(secret_file)
    assert credentials.warnings() == []
    SPOILERS[words](secret_file)
    (warning,) = credentials.warnings()
    assert words in warning and "old-" not in warning and "new-" not in warning


def test_a_reloaded_secret_must_agree_with_the_environment(secret_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    credentials = reloader_of(secret_file)
    secret_file.write_text("new-" * 8)
    credentials.reload()
    assert credentials.warnings() == []
    monkeypatch.setenv("KEYSPACE_SECRET", SECRET)
    assert "KEYSPACE_SECRET differ" in credentials.warnings()[0]


def test_a_pipe_is_not_read_again(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    assert reloader_of(tmp_path / "pipe").warnings() == []


def renew_without_chain(files: Certificates) -> None:
    issued = files.authority.create_child_ca().issue_cert("127.0.0.1")
    issued.cert_chain_pems[0].write_to_path(files.cert)
    issued.private_key_pem.write_to_path(files.key)


@pytest.mark.parametrize("host", ["127.0.0.1", "another.name.test"])
def test_a_certificate_without_its_chain_is_named_until_it_is_replaced(host: str, tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    tls = ServerTls(files.cert, files.key, None)
    tls.meet_peers(files.ca, host)
    assert tls.warnings() == []
    renew_without_chain(files)
    assert "not loaded yet" in tls.warnings()[0]
    assert not any(tls.reload_if_changed() for _ in range(2))
    assert "were not loaded. Other nodes would refuse" in tls.warnings()[0]
    assert tls.reload()
    assert tls.warnings()[0].startswith("Other nodes would refuse")
    files.issue("node", "127.0.0.1")
    assert any(tls.reload_if_changed() for _ in range(2))
    assert tls.warnings() == []


def test_a_forced_certificate_that_lost_the_advertised_host(tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    tls = ServerTls(files.cert, files.key, None)
    tls.meet_peers(files.ca, "127.0.0.1")
    files.issue("node", "another.name.test")
    assert tls.reload()
    assert "not valid for '127.0.0.1'" in tls.warnings()[0]


def test_a_key_that_others_can_read(tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    tls = ServerTls(files.cert, files.key, None)
    os.chmod(files.key, 0o644)
    (warning,) = tls.warnings()
    assert f"chmod 600 {files.key}" in warning


def test_the_certificate_for_etcd(tmp_path: Path) -> None:
    cert, key = Certificates(tmp_path).issue("etcd", "n1", not_after=datetime.now(UTC) + timedelta(days=3))
    options = {"id": "n1", "data": "data", "log": "etcds://127.0.0.1:1/shop", "etcd_cert": cert, "etcd_key": key}
    credentials = CredentialReloader(config_from(options), None)
    (warning,) = credentials.warnings()
    assert f"{cert} ends in 3 days" in warning
    os.unlink(key)
    assert "A restart would fail" in credentials.warnings()[-1]


@pytest.mark.parametrize("flags", [["--tls-peer-ca"], ["--join", "127.0.0.1:1", "--tls-ca"]])
def test_check_verifies_the_chain(flags: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    files = Certificates(tmp_path)
    single = ["--id", "n1", "--data", "data", "--check", *option_flags(files.node_options())]
    assert main([*single, *flags, files.ca]) == 0
    renew_without_chain(files)
    assert main([*single, *flags, files.ca]) == 2
    assert "whole chain" in capsys.readouterr().err
    assert main(single) == 0
