"""A closing connection delivers its pending replies, whatever its protocol."""

import contextlib
import signal
import socket
import ssl
import sys
import time
from pathlib import Path
from struct import pack

import pytest

from django_keyspace.kyoto import KyotoTycoon
from django_keyspace.node.server import base_connection
from django_keyspace.protocol.frames import ClientHello, Encoder
from django_keyspace.testing import running_node
from tests.node.server.fakes import Setting
from tests.node.server.fakes import setting as setting
from tests.support.certificates import Certificates
from tests.support.waiting import until

pytestmark = pytest.mark.node
VALUE = b"x" * 8_000_000
encode = Encoder(1000).encode
READS = {
    "native": encode(ClientHello().message()) + encode((1, "get", 0, b"k")),
    "redis": b"GET k\r\n",
    "kyoto": b"GET /rpc/get?key=k HTTP/1.1\r\nConnection: close\r\n\r\n",
    "tyrant": b"\xc8\x30" + pack("!I", 1) + b"k",
}
PORTS = dict.fromkeys(["redis", "kyoto", "tyrant"], "127.0.0.1:0")


def connect(address: str) -> socket.socket:
    stream = socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2].split()[0].split("/")[0])), 60)
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2**17)
    return stream


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["half-close", "shutdown", "shutdown with TLS"])
@pytest.mark.exhaustive
def test_a_slow_client_gets_its_whole_reply(cause: str, tmp_path: Path) -> None:
    certificates = Certificates(tmp_path) if "TLS" in cause else None
    with (
        running_node(**PORTS, **(certificates.node_options() if certificates else {})) as node,
        contextlib.ExitStack() as stack,
    ):
        with KyotoTycoon(
            node.location, timeout=60, **({"tls": {"ca": certificates.ca}} if certificates else {})
        ) as writer:
            writer.set("k", VALUE)
        replies = {}
        for name, request in READS.items():
            stream = connect(node.facts.get(name, node.address))
            if certificates:
                context = ssl.create_default_context(cafile=certificates.ca)
                stream = context.wrap_socket(stream, server_hostname="127.0.0.1")
            with stream:
                stream.sendall(request)
                if cause == "half-close":
                    stream.shutdown(socket.SHUT_WR)
                file = stack.enter_context(stream.makefile("rb"))
            replies[name] = file.read(1000), file
        if cause != "half-close":
            node.send_signal(signal.SIGTERM)
        time.sleep(4 * base_connection.LINGER_S)  # the clients are slow
        assert [name for name, (start, file) in replies.items() if VALUE not in start + file.read()] == []


async def test_a_client_that_never_reads_is_dropped(setting: Setting, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base_connection, "STALL_TIMEOUT_S", 0.05)
    setting.store.result = VALUE
    with connect(setting.address) as stream:
        stream.sendall(READS["native"])
        await until(lambda: setting.server.metrics.requests["get"])
        (connection,) = setting.server.connections
        connection.close()
        await until(lambda: not setting.server.connections)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows does not report the end of the input")
def test_a_node_with_tls_waits_for_replies_but_not_for_idle_clients(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    context = ssl.create_default_context(cafile=certificates.ca)
    with running_node(**PORTS, **certificates.node_options()) as node, contextlib.ExitStack() as stack:
        stack.enter_context(KyotoTycoon(node.location, timeout=60, tls={"ca": certificates.ca})).set("k", VALUE)
        stack.enter_context(connect(node.address))  # never begins its handshake
        *idle, busy = (
            stack.enter_context(context.wrap_socket(connect(node.facts[name]), server_hostname="127.0.0.1"))
            for name in (*PORTS, "redis")
        )
        busy.sendall(READS["redis"])
        reply = stack.enter_context(busy.makefile("rb"))
        reply.readline()
        node.ask_to_stop()
        for stream in idle:
            while stream.recv(1000):
                pass
        for _ in range(8):
            busy.sendall(b"PING\r\n")  # a pipelining client does not know of the shutdown yet
            assert len(reply.read(len(VALUE) // 8)) == len(VALUE) // 8
        assert node.wait() == 0
        assert "did not close in time" not in node.errors() and "Traceback" not in node.errors()
