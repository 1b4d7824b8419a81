"""Secrets and certificates that change while a node runs."""

import asyncio
import logging
import os
import ssl
import subprocess
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import trustme

from django_keyspace.node.security.credential_reload import CredentialReloader
from django_keyspace.node.security.tls import ServerTls
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.protocol.certificates import validity_of
from django_keyspace.protocol.security import make_security
from django_keyspace.protocol.shared_secret import secrets_of
from tests.node.peer_secrets import NEW, OLD, greet
from tests.support.certificates import Certificates
from tests.support.waiting import until


async def shows(context: ssl.SSLContext, port: int) -> bool:
    """Whether a client with this context is served."""
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        found = await reader.read(2)
        writer.close()
    except ssl.SSLError, ConnectionError:
        return False
    return found == b"ok"


async def test_node_reloads_its_ca_certificates(tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    tls = ServerTls(files.cert, files.key, files.ca)

    def client(name: str, authority: trustme.CA) -> ssl.SSLContext:
        cert, key = files.issue(name, name, authority)
        context = ssl.create_default_context(cafile=str(tmp_path / "node-ca.pem"))
        context.load_cert_chain(cert, key)
        return context

    files.authority.cert_pem.write_to_path(str(tmp_path / "node-ca.pem"))
    old, new = client("old", files.authority), client("new", files.strangers)

    async def serve(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"ok")
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=tls.context)
    port = server.sockets[0].getsockname()[1]
    async with server:
        assert (await shows(old, port), await shows(new, port)) == (True, False)
        Path(files.ca).write_bytes(Path(files.strangers_ca).read_bytes())
        assert tls.reload()
        assert (await shows(old, port), await shows(new, port)) == (False, True)
        Path(files.ca).write_text("half a fi")
        assert not tls.reload()
        assert (await shows(old, port), await shows(new, port)) == (False, True)


def test_certificates_that_expire_soon_are_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    files = Certificates(tmp_path)
    tls = ServerTls(files.cert, files.key, None)
    assert tls.warnings() == []
    soon = datetime.now(UTC) + timedelta(days=5)
    issued = files.authority.issue_cert("127.0.0.1", not_after=soon)
    Path(files.cert).write_bytes(issued.cert_chain_pems[0].bytes())
    Path(files.key).write_bytes(issued.private_key_pem.bytes())
    renewal = CredentialReloader(NodeConfig("n1", "127.0.0.1", 7080, "x"), tls)
    with caplog.at_level(logging.WARNING):
        renewal.reload()
    assert f"A certificate in {files.cert} ends in 5 days" in caplog.text
    assert tls.ends_in_s is not None and abs(tls.ends_in_s - 5 * 86_400) < 600
    assert abs(validity_of(files.cert)[0].end_s - soon.timestamp()) < 2
    assert validity_of(files.key) == validity_of(str(tmp_path / "none")) == []


def write_pair(files: Certificates, begin_days: int, end_days: int) -> None:
    begin, end = (datetime.now(UTC) + timedelta(days=days) for days in (begin_days, end_days))
    issued = files.authority.issue_cert("127.0.0.1", not_before=begin, not_after=end)
    Path(files.cert).write_bytes(issued.cert_chain_pems[0].bytes())
    Path(files.key).write_bytes(issued.private_key_pem.bytes())


SPOILERS = {
    "another key": lambda files: Path(files.issue("other", "other")[1]).replace(files.key),
    "no key": lambda files: Path(files.key).unlink(),
    "half a certificate": lambda files: os.truncate(files.cert, 300),
    "empty authority": lambda files: os.truncate(files.ca, 0),
    "expired": lambda files: write_pair(files, -9, -1),
    "not valid yet": lambda files: write_pair(files, 1, 90),
}


@pytest.mark.parametrize("fault", SPOILERS)
def test_the_loaded_certificate_is_reported_until_a_valid_one_replaces_it(
    fault: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write_pair(files := Certificates(tmp_path), -90, 5)
    tls = ServerTls(files.cert, files.key, files.ca)
    write_pair(files, -1, 90)
    SPOILERS[fault](files)
    assert not any(tls.reload_if_changed() for _ in range(4))
    assert caplog.text.count("Keeping the previous certificate") == 1
    assert tls.warnings() and round(tls.ends_in_s / 86_400) == 5
    write_pair(Certificates(tmp_path), -1, 90)
    assert [tls.reload_if_changed() for _ in range(3)] == [False, True, False]
    assert not tls.warnings() and round(tls.ends_in_s / 86_400) == 90


@pytest.mark.parametrize("fault", ["no intermediate", "another authority", "only for servers"])
def test_a_member_keeps_its_certificate_if_its_peers_would_refuse_the_new_one(
    fault: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    files = Certificates(tmp_path)
    tls, intermediate = ServerTls(files.cert, files.key, None), files.authority.create_child_ca()
    tls.meet_peers(files.ca)
    if fault == "no intermediate":
        files.authority = intermediate
        write_pair(files, -1, 90)
    elif fault == "another authority":
        files.issue("node", "127.0.0.1", files.strangers)
    else:
        with mock.patch.object(trustme.ExtendedKeyUsageOID, "CLIENT_AUTH", trustme.ExtendedKeyUsageOID.TIME_STAMPING):
            files.issue("node", "127.0.0.1")
    assert not any(tls.reload_if_changed() for _ in range(3))
    assert "Keeping the previous certificate: Other nodes would refuse" in caplog.text
    files.issue("node", "127.0.0.1", intermediate)
    assert [tls.reload_if_changed() for _ in range(2)] == [False, True]
    assert tls.dialling.check_hostname


@pytest.mark.parametrize(
    ("host", "loaded", "renewed", "is_taken"),
    [
        ("127.0.0.1", "127.0.0.1", "10.0.0.1", False),
        ("::1", "::1", "127.0.0.1", False),
        ("n1.shop.test", "*.shop.test", "n2.shop.test", False),
        ("n1.shop.test", "n1.shop.test n2.shop.test", "*.shop.test", True),
        ("127.0.0.1", "n1.shop.test", "n1.shop.test", True),
    ],
)
def test_only_sighup_loads_a_certificate_that_drops_the_members_name(
    host: str, loaded: str, renewed: str, is_taken: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    files = Certificates(tmp_path)
    tls = ServerTls(*files.issue("node", loaded), None)
    tls.meet_peers(files.ca, host)
    files.issue("node", renewed)
    assert any(tls.reload_if_changed() for _ in range(3)) is is_taken
    assert caplog.text.count(f"not valid for {host},") == (not is_taken)
    assert tls.dialling.check_hostname and tls.reload()


async def test_changed_certificates_do_not_reload_the_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_keyspace.node.security.credential_reload.POLL_INTERVAL_S", 0.01)
    files, taken = Certificates(tmp_path), []
    (file := tmp_path / "secret").write_bytes(NEW)
    file.chmod(0o600)
    config = NodeConfig("n1", "127.0.0.1", 7080, "x", secret=OLD, secret_file=str(file))
    renewal = CredentialReloader(config, ServerTls(files.cert, files.key, None))
    renewal.listeners.append(taken.append)
    renewal.start()
    write_pair(files, -1, 90)
    assert await until(lambda: taken) == [OLD]
    renewal.stop()


@pytest.mark.skipif(not Path("/dev/fd").exists(), reason="pipes have no paths")
@pytest.mark.parametrize("name", ["cert", "key"])
def test_a_file_can_come_from_a_shells_process_substitution(name: str, tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    with subprocess.Popen(["cat", getattr(files, name)], stdout=subprocess.PIPE) as source:
        setattr(files, name, f"/dev/fd/{source.stdout.fileno()}")
        tls = ServerTls(files.cert, files.key, None)
        assert not any(tls.reload_if_changed() for _ in range(3))


def test_nodes_and_clients_use_the_same_verify_flags(tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    tls = ServerTls(files.cert, files.key, None)
    tls.meet_peers(files.ca)
    client = make_security(uses_tls=True, tls={"ca": files.ca}).context()
    assert tls.dialling is not None and client is not None
    flags = {int(context.verify_flags) for context in (tls.context.newest(), tls.dialling, client)}
    assert flags == {int(ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN)}


@pytest.mark.parametrize(
    ("content", "number"),
    [
        (NEW, 1),
        (NEW + b"\n" + OLD, 2),
        (NEW + b"\r\n" + OLD, 2),
        (b"a\n" + OLD, 1),  # too short to be a secret of its own
        (b"x" * 64 + b"\n" + b"x" * 24, 1),  # a key that openssl has wrapped
        (b"x" * 64 + b"\n" + b"y" * 64, 2),
        (b"\n".join([OLD, NEW, OLD]), 1),
    ],
)
def test_two_lines_are_two_secrets(content: bytes, number: int) -> None:
    assert len(secrets_of(content)) == number


def test_a_secret_is_changed_without_an_outage() -> None:
    both, swapped = OLD + b"\n" + NEW, NEW + b"\n" + OLD
    steps = [OLD, both, swapped, NEW]
    for before, after in pairwise(steps):
        assert greet(before, after) and greet(after, before)
    assert not greet(OLD, NEW)


def test_running_node_reloads_its_secret_file(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = tmp_path / "secret"
    file.write_bytes(OLD)
    file.chmod(0o600)
    renewal = CredentialReloader(NodeConfig("n1", "127.0.0.1", 7080, "x", secret=OLD, secret_file=str(file)), None)
    taken: list[Any] = []
    renewal.listeners.append(taken.append)
    file.write_bytes(NEW + b"\n" + OLD + b"\n")
    renewal.reload()
    file.write_bytes(b"short")
    renewal.reload()
    assert taken == [NEW + b"\n" + OLD] * 2
    assert "Keeping the previous secret" in caplog.text
