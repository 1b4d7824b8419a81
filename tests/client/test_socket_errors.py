"""Errors of sockets become errors of this package, with the address of the node."""

import asyncio
import socket
import ssl
import threading
from collections.abc import Iterator

import pytest

from django_keyspace.client.errors import socket_error, socket_errors, time_is_over
from django_keyspace.client.remote import RemoteEngine, meet_node
from django_keyspace.exceptions import (
    AuthenticationFailed,
    DeadlineExceeded,
    KeyspaceError,
    NoConnection,
    ProtocolError,
)
from django_keyspace.protocol.addresses import Endpoint

HERE = Endpoint("127.0.0.1", 7080)
REFUSED_CERTIFICATE = ssl.SSLCertVerificationError(1, "certificate verify failed")
WRONG_VERSION = ssl.SSLError(1, "wrong version number")
WRONG_VERSION.reason = "WRONG_VERSION_NUMBER"
REFUSED_CERTIFICATE.verify_message = "self-signed certificate"


@pytest.mark.parametrize(
    ("error", "connecting", "connected"),
    [
        (TimeoutError(), DeadlineExceeded, DeadlineExceeded),
        (BlockingIOError(11, "unavailable"), NoConnection, DeadlineExceeded),
        (ConnectionRefusedError(111, "refused"), NoConnection, NoConnection),
        (socket.gaierror(-2, "unknown name"), NoConnection, NoConnection),
        (UnicodeError("label too long"), NoConnection, NoConnection),
        (WRONG_VERSION, ProtocolError, NoConnection),
        (REFUSED_CERTIFICATE, AuthenticationFailed, NoConnection),
    ],
)
def test_socket_errors_are_translated(
    error: OSError, connecting: type[KeyspaceError], connected: type[KeyspaceError]
) -> None:
    for is_connected, expected in ((False, connecting), (True, connected)):
        found = socket_error(error, HERE, 500, is_connected=is_connected)
        assert type(found) is expected
        assert "127.0.0.1:7080" in str(found)


def test_keyspace_errors_pass_unchanged() -> None:
    late = time_is_over(HERE, 500)  # also a TimeoutError
    with pytest.raises(DeadlineExceeded) as caught, socket_errors(HERE, 900, is_connected=True):
        raise late
    assert caught.value is late


@pytest.fixture
def closing() -> Iterator[Endpoint]:
    """Something that accepts connections and closes them at once."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def close_each() -> None:
            while True:
                try:
                    accepted, _ = listener.accept()
                except OSError:
                    return
                accepted.recv(10_000)  # with the hello unread, this would be a reset
                accepted.close()

        thread = threading.Thread(target=close_each)
        thread.start()
        yield Endpoint("127.0.0.1", listener.getsockname()[1])
        listener.shutdown(socket.SHUT_RDWR)
        thread.join()


def test_a_node_that_closes_a_new_connection_is_named_once(closing: Endpoint) -> None:
    with pytest.raises(NoConnection) as caught:
        meet_node(closing, timeout_ms=2_000)
    assert str(caught.value).count(str(closing)) == 1
    with pytest.raises(NoConnection, match="during the handshake"):
        asyncio.run(RemoteEngine([closing], timeout_ms=2_000).aexecute("get", 0, b"k"))


@pytest.mark.parametrize(("port", "remedy"), [(1978, "pass port=7080"), (7080, "manage.py keyspace_node")])
def test_a_refused_connection_names_the_remedy_for_its_port(port: int, remedy: str) -> None:
    error = socket_error(ConnectionRefusedError(), Endpoint("127.0.0.1", port), 1000, is_connected=False)
    assert remedy in str(error)
