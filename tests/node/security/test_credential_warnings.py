"""A node warns if its files would not give a restart what it has loaded."""

import os
import ssl
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import patch

import pytest
import trustme
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.__main__ import main
from django_keyspace.node.process import option_flags
from django_keyspace.node.security.credential_reload import CredentialReloader
from django_keyspace.node.security.tls import ServerTls
from django_keyspace.node.settings.cli import config_from
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.node.settings.etcd_options import EtcdOptions
from django_keyspace.protocol.certificates import certificates_of
from django_keyspace.protocol.security import make_security
from tests.support.certificates import Certificates, name_issuer_by_serial, root_pem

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


@pytest.mark.parametrize(("is_alone", "has_peer_ca"), [(True, False), (True, True), (False, False)])
def test_a_lone_member_without_cas_for_peers_needs_no_trust(is_alone: bool, has_peer_ca: bool, tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    tls = ServerTls(files.cert, files.key, None if has_peer_ca else files.strangers_ca)
    tls.meet_peers(files.strangers_ca if has_peer_ca else None)
    tls.is_alone = lambda: is_alone
    needs_trust = has_peer_ca or not is_alone
    assert bool(tls.warnings()) == needs_trust
    files.issue("node", "127.0.0.1")
    assert any(tls.reload_if_changed() for _ in range(2)) != needs_trust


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


@pytest.mark.parametrize("has_peer_ca", [False, True])
def test_check_only_warns_a_node_on_etcd_that_trusts_no_peers(
    has_peer_ca: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("h2")
    files = Certificates(tmp_path)
    flags = ["--id", "n1", "--data", "data", "--log", "etcd://127.0.0.1:1/shop", *option_flags(files.node_options())]
    if has_peer_ca:
        flags += ["--tls-peer-ca", files.strangers_ca]
    assert main([*flags, "--check"]) == (2 if has_peer_ca else 0)
    assert "Other nodes would refuse" in "".join(capsys.readouterr())


def test_the_cas_of_etcd_are_loaded_only_when_they_change(tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    options = {"id": "n1", "data": "data", "log": "etcds://127.0.0.1:1/shop", "etcd_ca": files.ca}
    credentials = CredentialReloader(config_from(options), None)
    with patch.object(ssl.SSLContext, "load_verify_locations", side_effect=AssertionError):
        assert credentials.warnings() == []
    Path(files.ca).write_text("half a file")
    (warning,) = credentials.warnings()
    assert "A restart would fail" in warning
    with patch.object(ssl.SSLContext, "load_verify_locations", side_effect=AssertionError):
        assert credentials.warnings() == [warning]
    files.authority.cert_pem.write_to_path(files.ca)
    assert credentials.warnings() == []


@pytest.mark.parametrize(
    ("flag", "own_days", "other_days", "days_left"),
    [
        ("tls_peer_ca", [900], [-9], 900),
        ("tls_peer_ca", [900], [5], 900),
        ("tls_peer_ca", [5], [900], 5),
        ("tls_peer_ca", [900, 5, -9], [], 900),  # renewed with the same key
        ("tls_ca", [900], [-9], 900),
        ("tls_ca", [-9], [900], -9),
        ("tls_ca", [900], [5], 5),  # clients may depend on it
        ("tls_ca", [], [-9, 900], 900),
        ("tls_ca", [], [-400, -9], -9),
    ],
)
def test_only_the_cas_in_use_count_in_a_bundle(
    flag: str, own_days: list[int], other_days: list[int], days_left: int, tmp_path: Path
) -> None:
    files = Certificates(tmp_path)
    cert, key = files.issue("node", "127.0.0.1", files.authority.create_child_ca())
    roots = [root_pem(files.authority, days) for days in own_days]
    roots += [root_pem(trustme.CA(), days) for days in other_days]
    Path(files.ca).write_bytes(b"".join(roots))
    tls = ServerTls(cert, key, files.ca if flag == "tls_ca" else None)
    if flag == "tls_peer_ca":
        tls.meet_peers(files.ca)
    assert round(tls.ends_in_s / 86_400) == days_left
    assert [files.ca in warning for warning in tls.warnings()] == ([True] if days_left < 14 else [])


@pytest.mark.parametrize("flag", ["tls_ca", "tls_peer_ca"])
@pytest.mark.parametrize("named_days", [5, 900])
def test_a_renewal_does_not_replace_a_ca_that_is_named_by_serial(flag: str, named_days: int, tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    versions = {days: root_pem(files.authority, days) for days in (5, 900, 2000)}
    Path(files.ca).write_bytes(b"".join(versions.values()))
    name_issuer_by_serial(files.cert, files.authority, versions[named_days])
    tls = ServerTls(files.cert, files.key, files.ca if flag == "tls_ca" else None)
    tls.meet_peers(files.ca if flag == "tls_peer_ca" else None)
    assert round(tls.ends_in_s / 86_400) == named_days
    assert [files.ca in warning for warning in tls.warnings()] == ([True] if named_days == 5 else [])


def refusals_of(files: Certificates) -> list[str]:
    """Return why a node, its client for etcd and a site refuse these files."""
    paths = {"ca": files.ca, "cert": files.cert, "key": files.key}
    loaders = [
        lambda: ServerTls(**paths),
        lambda: EtcdOptions(**paths).read_tls(),
        lambda: make_security(uses_tls=True, tls=paths),
    ]
    refusals = []
    for load in loaders:
        with pytest.raises(ConfigurationError) as refused:
            load()
        refusals.append(str(refused.value))
    return refusals


@pytest.mark.parametrize("content", ["", "\n"])
@pytest.mark.parametrize("name", ["ca", "cert", "key"])
def test_an_empty_file_is_named_as_empty(name: str, content: str, tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    path = getattr(files, name)
    Path(path).write_text(content)
    for refusal in refusals_of(files):
        assert refusal.endswith(f": {path} is empty.")


@pytest.mark.parametrize("name", ["ca", "cert"])
def test_a_certificate_in_der_is_named(name: str, tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    path = Path(getattr(files, name))
    path.write_bytes(ssl.PEM_cert_to_DER_cert(path.read_text()))
    for refusal in refusals_of(files):
        assert f": {path} has no certificate in PEM format" in refusal


def test_a_file_without_a_key_is_named(tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    Path(files.key).write_bytes(Path(files.cert).read_bytes())
    for refusal in refusals_of(files):
        assert f": {files.key} has no private key in PEM format" in refusal


def test_the_key_of_another_certificate_is_named(tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    _, files.key = files.issue("other", "127.0.0.1")
    for refusal in refusals_of(files):
        assert f": the key in {files.key} belongs to another certificate" in refusal


def add_passphrase(key: str, form: PrivateFormat = PrivateFormat.PKCS8) -> None:
    plain = load_pem_private_key(Path(key).read_bytes(), password=None)
    Path(key).write_bytes(plain.private_bytes(Encoding.PEM, form, BestAvailableEncryption(b"sesame")))


@pytest.mark.parametrize("form", [PrivateFormat.PKCS8, PrivateFormat.TraditionalOpenSSL], ids=["pkcs8", "traditional"])
@pytest.mark.parametrize("is_combined", [False, True])
def test_a_passphrase_is_named(form: PrivateFormat, is_combined: bool, tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    add_passphrase(files.key, form)
    options = EtcdOptions(cert=files.cert, key=files.key)
    if is_combined:
        Path(files.key).write_bytes(Path(files.cert).read_bytes() + Path(files.key).read_bytes())
        options = EtcdOptions(cert=files.key)
    with pytest.raises(ConfigurationError) as refused:
        options.read_tls()
    assert f": the key in {files.key} has a passphrase" in str(refused.value)


def test_a_reload_does_not_prompt_for_a_passphrase(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    files = Certificates(tmp_path)
    tls = ServerTls(files.cert, files.key, None)
    add_passphrase(files.key)
    load = ssl.SSLContext.load_cert_chain

    def load_without_prompt(context: ssl.SSLContext, cert: str, key: str, password: str | None) -> None:
        assert password is not None
        load(context, cert, key, password)

    with patch.object(ssl.SSLContext, "load_cert_chain", load_without_prompt):
        assert not tls.reload()
    assert f"the key in {files.key} has a passphrase" in caplog.text


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="OpenSSL would ask for the passphrase on the console")
def test_a_node_without_a_terminal_names_the_passphrase(tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    add_passphrase(files.key)
    flags = ["--id=n1", f"--data={tmp_path / 'data'}", f"--tls-cert={files.cert}", f"--tls-key={files.key}", "--check"]
    command = [sys.executable, "-m", "django_keyspace.node", *flags]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, start_new_session=True)
    assert done.returncode == 2
    assert f": the key in {files.key} has a passphrase" in done.stderr


@pytest.mark.parametrize(("own_days", "other_days"), [(5, 900), (900, 5)])
def test_two_cas_with_one_name_are_told_apart(
    own_days: int, other_days: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trustme, "random_text", lambda: "shop")
    files = Certificates(tmp_path)
    Path(files.ca).write_bytes(root_pem(files.strangers, other_days) + root_pem(files.authority, own_days))
    assert len({authority.subject for authority in certificates_of(files.ca)}) == 1
    tls = ServerTls(files.cert, files.key, None)
    tls.meet_peers(files.ca)
    assert round(tls.ends_in_s / 86_400) == own_days
