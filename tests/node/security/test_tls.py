"""What the TLS contexts of nodes and clients refuse. The handshakes run in memory."""

import contextlib
import ssl
from pathlib import Path

import pytest

from django_keyspace.node.security.tls import ServerTls
from django_keyspace.protocol.security import Security, Tls
from tests.support.certificates import Certificates


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path)


@pytest.fixture
def node(certificates: Certificates) -> ServerTls:
    tls = ServerTls(certificates.cert, certificates.key, None)
    tls.meet_peers(certificates.ca)
    return tls


def shake_hands(client: ssl.SSLContext, server: ssl.SSLContext, host: str = "127.0.0.1") -> str | None:
    """Return the version that the two sides agree on."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialling, accepting = client.wrap_bio(down, up, server_hostname=host), server.wrap_bio(up, down, server_side=True)
    for side in (dialling, accepting) * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return accepting.version()


@pytest.mark.parametrize("old_side", ["client", "node"])
def test_tls_1_2_is_refused(old_side: str, certificates: Certificates, node: ServerTls) -> None:
    client = Security(tls=Tls(certificates.ca)).context()
    assert shake_hands(client, node.context) == "TLSv1.3"
    old = client if old_side == "client" else node.context.newest()
    old.minimum_version = old.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises(ssl.SSLError):
        shake_hands(client, node.context)


def test_the_authority_is_checked_without_verify_hostname(certificates: Certificates, node: ServerTls) -> None:
    client = Security(tls=Tls(certificates.strangers_ca, verify_hostname=False)).context()
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(client, node.context)


def test_a_node_checks_the_host_name_of_its_peer(node: ServerTls) -> None:
    assert shake_hands(node.dialling, node.context) == "TLSv1.3"
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(node.dialling, node.context, "localhost")


def test_a_session_is_not_resumed_after_a_reload(tmp_path: Path) -> None:
    """A resumed session shows no certificate, so it would outlive the removal of its CA."""
    files = Certificates(tmp_path)
    tls = ServerTls(files.cert, files.key, None)
    listener = tls.context
    client = ssl.create_default_context(cafile=files.ca)

    def connect(session: ssl.SSLSession | None) -> ssl.SSLObject:
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        dialling = client.wrap_bio(down, up, server_hostname="127.0.0.1", session=session)
        accepting = listener.wrap_bio(up, down, server_side=True)
        for side in (dialling, accepting) * 3:
            with contextlib.suppress(ssl.SSLWantReadError):
                side.read()
        return dialling

    session = connect(None).session
    assert connect(session).session_reused
    assert tls.reload()
    assert not connect(session).session_reused
