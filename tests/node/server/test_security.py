"""Authentication by shared secret and TLS, with both drivers and with misbehaving clients."""

import asyncio
import contextlib
import os
import signal
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.client.remote import RemoteEngine
from django_keyspace.exceptions import AuthenticationFailed, KeyspaceError, NoConnection, ProtocolError
from django_keyspace.node.cluster.peers import Credentials
from django_keyspace.node.server.interfaces import SPARE_CONNECTIONS
from django_keyspace.node.server.leader_forwarding import Forwarder
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.node.single_to_cluster import _waiting_room
from django_keyspace.protocol.addresses import parse_location
from django_keyspace.protocol.frames import HELLO_BYTES_MAX, ClientHello, NodeHello
from django_keyspace.protocol.link import Link
from django_keyspace.protocol.security import Security, make_security
from django_keyspace.protocol.shared_secret import PROOF, client_proof, new_nonce
from django_keyspace.testing import RunningNode, running_node
from tests.node.conftest import RawClient
from tests.support.certificates import Certificates
from tests.support.waiting import await_condition, until

SECRET = "correct horse battery staple"
OTHER = "another secret of that length"
VALUE = (1, 0, b"v")


def security(secret: str | None = SECRET, *, tls: dict[str, Any] | None = None) -> Security:
    return make_security(uses_tls=tls is not None, secret=secret, tls=tls, environment={})


def engine(node: RunningNode, with_security: Security, location: str | None = None) -> RemoteEngine:
    return RemoteEngine(parse_location(location or node.location).endpoints, security=with_security)


def both_ways(found: RemoteEngine, *call: Any) -> list[Any]:
    """The answer, or the error, of a blocking and of an asyncio call."""
    answers: list[Any] = []
    for do in (lambda: found.execute(*call), lambda: asyncio.run(found.aexecute(*call))):
        try:
            answers.append(do())
        except KeyspaceError as error:
            answers.append(error)
    found.close()
    return answers


# --- The secret


@pytest.fixture(scope="module")
def guarded() -> Iterator[RunningNode]:
    with running_node(secret=SECRET) as node:
        yield node


def test_client_with_the_secret_is_served(guarded: RunningNode) -> None:
    found = engine(guarded, security())
    assert both_ways(found, "set", 0, b"k", VALUE, None, "always") == [True, True]
    assert both_ways(found, "exists", 0, b"k") == [True, True]


def test_unix_socket_also_requires_the_secret(guarded: RunningNode) -> None:
    location = f"keyspace+unix://{guarded.data}/node.sock"
    assert both_ways(engine(guarded, security(), location), "exists", 0, b"no") == [False, False]
    for error in both_ways(engine(guarded, security(None), location), "exists", 0, b"no"):
        assert type(error) is AuthenticationFailed


@pytest.mark.parametrize(("secret", "words"), [(OTHER, "differs from this client's"), (None, "this one has none")])
@pytest.mark.parametrize("call", [("get", 0, b"k"), ("set", 0, b"stranger", VALUE, None, "always")])
def test_client_without_the_right_secret_gets_a_clear_error(
    guarded: RunningNode, secret: str | None, words: str, call: Any
) -> None:
    for error in both_ways(engine(guarded, security(secret)), *call):
        assert type(error) is AuthenticationFailed
        assert words in str(error)
        assert "KEYSPACE_SECRET_FILE" in str(error)
    assert both_ways(engine(guarded, security()), "exists", 0, b"stranger") == [False, False]


def test_client_sends_nothing_to_a_node_without_the_secret() -> None:
    with running_node() as node:
        for error in both_ways(engine(node, security()), "set", 0, b"k", VALUE, None, "always"):
            assert type(error) is AuthenticationFailed
            assert "has no secret" in str(error)
        assert both_ways(engine(node, security(None)), "exists", 0, b"k") == [False, False]


def greeted(node: RunningNode, nonce: bytes | None) -> tuple[RawClient, Any]:
    client = RawClient(node.address, hello=False)
    client.send(ClientHello(nonce=nonce).message())
    return client, client.receive()


def last_words(client: RawClient) -> tuple[int, str, str]:
    answer = client.receive()
    assert client.receive() is None
    client.close()
    return answer


def test_a_request_before_the_proof_is_refused(guarded: RunningNode) -> None:
    client, _ = greeted(guarded, new_nonce())
    client.send((1, "get", 0, b"k"))
    assert last_words(client) == (0, "authentication-failed", "The client sent a request before it had authenticated.")


@pytest.mark.parametrize("proof", [b"", b"x" * 32, "text", None, 5])
def test_a_wrong_proof_is_refused(guarded: RunningNode, proof: Any) -> None:
    client, _ = greeted(guarded, new_nonce())
    client.send((PROOF, proof), (1, "get", 0, b"k"))
    assert last_words(client)[:2] == (0, "authentication-failed")


@pytest.mark.parametrize("nonce", [None, b"", b"short", b"x" * 33])
def test_a_wrong_nonce_is_refused(guarded: RunningNode, nonce: bytes | None) -> None:
    client = RawClient(guarded.address, hello=False)
    client.send(ClientHello(nonce=nonce).message())
    assert last_words(client)[:2] == (0, "authentication-failed")


def test_large_request_may_directly_follow_the_proof(guarded: RunningNode) -> None:
    nonce = new_nonce()
    client, hello = greeted(guarded, nonce)
    fields = hello[2]
    proof = client_proof(SECRET.encode(), nonce, fields["nonce"], fields["node"], None)
    client.send((PROOF, proof), (1, "set", 0, b"large", (1, 0, b"x" * 2 * HELLO_BYTES_MAX), None, "always"))
    assert client.receive() == (1, "ok", True)
    client.close()


def test_replayed_or_reflected_proof_is_refused(guarded: RunningNode) -> None:
    nonce = new_nonce()
    first, hello = greeted(guarded, nonce)
    fields = hello[2]
    proof = client_proof(SECRET.encode(), nonce, fields["nonce"], fields["node"], None)
    first.send((PROOF, proof), (1, "exists", 0, b"no"))
    assert first.receive() == (1, "ok", False)
    first.close()
    for overheard in (proof, fields["proof"]):
        second, hello = greeted(guarded, nonce)
        assert hello[2]["nonce"] != fields["nonce"]
        second.send((PROOF, overheard))
        assert last_words(second)[:2] == (0, "authentication-failed")
    third, hello = greeted(guarded, nonce)
    third.send((PROOF, hello[2]["proof"]))
    assert last_words(third)[:2] == (0, "authentication-failed")


def test_a_client_refuses_the_replayed_hello_of_a_node(guarded: RunningNode) -> None:
    (endpoint,) = parse_location(guarded.location).endpoints
    first, second = (Link(endpoint, secret=SECRET.encode()) for _ in range(2))
    client, hello = greeted(guarded, first._nonce)
    client.close()
    first._verify_secret(NodeHello.parse(hello))
    with pytest.raises(AuthenticationFailed):
        second._verify_secret(NodeHello.parse(hello))


def test_the_socket_is_private(guarded: RunningNode) -> None:
    assert Path(guarded.data, "node.sock").stat().st_mode & 0o777 == 0o600


def test_the_socket_is_private_while_a_node_becomes_a_member(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # the full path may be too long for a socket
    with _waiting_room("node.sock"):
        assert Path("node.sock").stat().st_mode & 0o777 == 0o600


def test_credentials_stay_out_of_reprs() -> None:
    assert SECRET not in repr(security())
    assert SECRET not in repr(Credentials(SECRET.encode()))
    assert SECRET not in repr(NodeConfig("n1", "127.0.0.1", 0, "data", http_token=SECRET))


def test_unauthenticated_client_may_not_send_large_frames(guarded: RunningNode) -> None:
    client, _ = greeted(guarded, new_nonce())
    client.socket.sendall((HELLO_BYTES_MAX + 1).to_bytes(4, "big"))
    _, code, message = last_words(client)
    assert code == "protocol" and f"{HELLO_BYTES_MAX:,}" in message  # a timeout has the same code


# --- TLS


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(scope="module")
def encrypted(certificates: Certificates) -> Iterator[RunningNode]:
    with running_node(secret=SECRET, **certificates.node_options()) as node:
        yield node


def test_calls_over_tls(encrypted: RunningNode, certificates: Certificates) -> None:
    assert encrypted.location.startswith("keyspaces://")
    found = engine(encrypted, security(tls={"ca": certificates.ca}))
    large = (1, 0, os.urandom(3_000_000))
    assert both_ways(found, "set", 0, b"large", large, None, "always") == [True, True]
    records = both_ways(found, "get", 0, b"large")
    assert [record[-3_000_000:] == large[2] for record in records] == [True, True]


def test_many_calls_on_one_tls_connection(encrypted: RunningNode, certificates: Certificates) -> None:
    found = engine(encrypted, security(tls={"ca": certificates.ca}))
    for number in range(200):
        found.execute("set", 0, b"many", VALUE, None, "always")
        assert found.execute("exists", 0, b"many"), number

    async def together() -> list[Any]:
        return await asyncio.gather(*(found.aexecute("exists", 0, b"many") for _ in range(200)))

    assert asyncio.run(together()) == [True] * 200
    found.close()


async def test_a_follower_forwards_over_tls(encrypted: RunningNode, certificates: Certificates) -> None:
    forwarder = Forwarder("n2", SECRET.encode, security(tls={"ca": certificates.ca}).context)
    results: list[Any] = []
    with contextlib.closing(forwarder):
        forwarder.forward(encrypted.address, ("set", 0, b"k", VALUE, None, "always"), results.extend)
        assert await until(lambda: results) == [True]


def test_untrusted_certificate_is_refused(encrypted: RunningNode, certificates: Certificates) -> None:
    found = engine(encrypted, security(tls={"ca": certificates.strangers_ca}))
    for error in both_ways(found, "set", 0, b"k", VALUE, None, "always"):
        assert type(error) is AuthenticationFailed
        assert "is not accepted" in str(error)


def test_a_certificate_for_another_host_is_not_accepted(encrypted: RunningNode, certificates: Certificates) -> None:
    location = f"keyspaces://localhost:{encrypted.address.rpartition(':')[2]}/0"
    tls: dict[str, Any] = {"ca": certificates.ca}
    for error in both_ways(engine(encrypted, security(tls=tls), location), "get", 0, b"k"):
        assert type(error) is AuthenticationFailed
    tls["verify_hostname"] = False
    assert both_ways(engine(encrypted, security(tls=tls), location), "exists", 0, b"no") == [False, False]


def test_a_client_without_tls_is_not_served(encrypted: RunningNode) -> None:
    for error in both_ways(engine(encrypted, security()), "set", 0, b"k", VALUE, None, "always"):
        assert isinstance(error, ProtocolError | NoConnection)


def test_a_node_without_tls_is_not_trusted(guarded: RunningNode, certificates: Certificates) -> None:
    location = guarded.location.replace("keyspace://", "keyspaces://")
    found = engine(guarded, security(tls={"ca": certificates.ca}), location)
    for error in both_ways(found, "set", 0, b"k", VALUE, None, "always"):
        assert isinstance(error, ProtocolError | NoConnection)


def test_a_client_without_tls_learns_that_the_node_uses_it(encrypted: RunningNode) -> None:
    location = encrypted.location.replace("keyspaces://", "keyspace://")
    for error in both_ways(engine(encrypted, security(), location), "get", 0, b"k"):
        assert isinstance(error, NoConnection)
        assert "write keyspaces://" in str(error)


@pytest.mark.slow
def test_required_client_certificates(certificates: Certificates) -> None:
    cert, key = certificates.issue("client", "client")
    foreign_cert, foreign_key = certificates.issue("foreign", "client", certificates.strangers)
    with running_node(**certificates.node_options(), tls_ca=certificates.ca) as node:
        tls = {"ca": certificates.ca}
        good = engine(node, security(None, tls=tls | {"cert": cert, "key": key}))
        assert both_ways(good, "exists", 0, b"no") == [False, False]
        for shown in ({}, {"cert": foreign_cert, "key": foreign_key}):
            for error in both_ways(engine(node, security(None, tls=tls | shown)), "get", 0, b"k"):
                assert isinstance(error, KeyspaceError)
                assert "certificate" in str(error)


def serial_number(node: RunningNode, ca: str) -> int:
    host, _, port = node.address.rpartition(":")
    context = ssl.create_default_context(cafile=ca)
    with (
        socket.create_connection((host, int(port)), 20) as plain,
        context.wrap_socket(plain, server_hostname=host) as tls,
    ):
        return int(tls.getpeercert()["serialNumber"], 16)


@pytest.mark.slow
def test_sighup_reads_the_certificate_again(certificates: Certificates, tmp_path: Path) -> None:
    own = Certificates(tmp_path)
    with running_node(**own.node_options()) as node:
        first = serial_number(node, own.ca)
        found = engine(node, security(None, tls={"ca": own.ca}))
        assert not found.execute("exists", 0, b"no")
        own.issue("node", "127.0.0.1")
        node.send_signal(signal.SIGHUP)
        await_condition(lambda: serial_number(node, own.ca) != first, 30)
        second = serial_number(node, own.ca)
        Path(own.cert).write_text("rubbish")
        node.send_signal(signal.SIGHUP)
        await_condition(lambda: "Keeping the previous" in node.errors(), 30)
        assert serial_number(node, own.ca) == second
        assert not found.execute("exists", 0, b"no")  # the existing connection keeps working
        found.close()


@pytest.mark.slow
def test_stalled_tls_handshake_does_not_keep_its_slot(certificates: Certificates) -> None:
    """More of them than a node takes: the oldest are disconnected, and a client is served."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    hello = ssl.create_default_context(cafile=certificates.ca).wrap_bio(incoming, outgoing, server_hostname="localhost")
    with contextlib.suppress(ssl.SSLWantReadError):
        hello.do_handshake()
    half = outgoing.read()[:100]
    with running_node(secret=SECRET, connections_max=8, **certificates.node_options()) as node:
        host, _, port = node.address.rpartition(":")
        held = []
        try:
            for _ in range(8 + SPARE_CONNECTIONS + 20):
                held.append(socket.create_connection((host, int(port)), timeout=20))
                held[-1].sendall(half)
            found = engine(node, security(tls={"ca": certificates.ca}))
            assert both_ways(found, "exists", 0, b"no") == [False, False]
            for connection in held[:20]:
                with contextlib.suppress(ConnectionResetError):
                    assert connection.recv(1) == b""
            held[-1].settimeout(0.01)
            with pytest.raises(TimeoutError):
                held[-1].recv(1)
        finally:
            for connection in held:
                connection.close()
