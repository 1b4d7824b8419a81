"""A node logs who did what, and a stranger can neither forge lines of its log nor flood it."""

import contextlib
import logging
import os
import re
import socket
import ssl
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from django_keyspace.backend import KeyspaceCache
from django_keyspace.client.remote import ask_node
from django_keyspace.exceptions import AuthenticationFailed, KeyspaceError
from django_keyspace.node.process import free_ports, node_command, option_flags
from django_keyspace.node.security import audit_log
from django_keyspace.node.security.audit_log import EVENTS_MAX, AuditLog, caller_at
from django_keyspace.protocol.addresses import Endpoint, parse_listen
from django_keyspace.protocol.frames import Encoder
from django_keyspace.protocol.security import make_security
from django_keyspace.testing import RunningNode, running_cluster, running_node
from tests.management.conftest import run
from tests.node.server.pages import fetch
from tests.support.certificates import Certificates
from tests.support.waiting import WAIT_S, await_condition, until

SECRET = "the secret of this node"
GUESS = "a guess that is nearly right"
FORGED = "\x1b[2J\n2030-01-01 00:00:00,000 CRITICAL forged\r\u2028"
ANY_PORT = "127.0.0.1:0"
ATTEMPTS = 40


def with_nodes(test: Any) -> Any:
    return pytest.mark.node(pytest.mark.slow(test))


def port_of(node: RunningNode, name: str) -> int:
    address = node.address if name == "main" else node.facts[name]
    return int(re.findall(r":(\d+)", address)[0])


def await_line(node: RunningNode, before: str, port: str, after: str) -> None:
    """Wait for a line that names the caller's address, and the node's port."""
    pattern = rf"{before} from 127\.0\.0\.1:\d+ on port {port_of(node, port)}\b.*{after}"
    await_condition(lambda: re.search(pattern, node.errors()), what=f"no line matches {pattern}")


def frames(*messages: Any) -> bytes:
    return b"".join(map(Encoder(1 << 20).encode, messages))


def say(port: int, data: bytes) -> None:
    """Send bytes, and wait until the node closes the connection."""
    with socket.create_connection(("127.0.0.1", port), WAIT_S) as connection, contextlib.suppress(ConnectionError):
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        while connection.recv(65536):
            pass


def peer_hello(name: str, **more: Any) -> Any:
    fields = {"role": "peer", "node": f"{name}.1", "purpose": "link", "entry_version": 5, "store": []}
    return "keyspace", 1, fields | more


def require_plain_and_short(log: str, lines_max: int) -> None:
    lines = log.split("\n")
    assert [line for line in lines if not re.match(r"\d{4}-\S+ \S+ (INFO|WARNING) django_keyspace", line)] == []
    assert all(line.isprintable() and len(line) < 2_200 for line in lines)
    assert len(lines) <= lines_max, log


# --- The limits


def caller(number: int, port: int = 40_000) -> audit_log.Caller:
    return caller_at((f"10.0.0.{number}", port), ("10.0.0.250", 7080))


@pytest.fixture
def log(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> AuditLog:
    caplog.set_level(logging.INFO, "django_keyspace.node.audit")
    monkeypatch.setattr(audit_log, "INTERVAL_S", 0)
    return AuditLog()


async def test_repetitions_are_counted(log: AuditLog, caplog: pytest.LogCaptureFixture) -> None:
    for port in range(40_000, 40_500):
        log.failed_login(caller(1, port), "No secret.")
    first = "Failed login from 10.0.0.1:40000 on port 7080: No secret."
    assert caplog.messages == [first]
    await until(lambda: len(caplog.messages) > 1)
    log.failed_login(caller(1), "No secret.")
    assert caplog.messages == [first, f"500 times in the last minute, from the same host: {first}", first]


async def test_many_addresses_hide_no_change(log: AuditLog, caplog: pytest.LogCaptureFixture) -> None:
    for number in range(EVENTS_MAX + 30):
        log.failed_login(caller(number), "No secret.")
    assert len(caplog.messages) == EVENTS_MAX
    log.request(caller(1), "web1:7", ("change_member", "remove", "n3"))
    assert caplog.messages[-1] == "Request from 10.0.0.1:40000 on port 7080 (web1:7) to remove the member n3."
    await until(lambda: "30 more failed logins in the last minute were not logged." in caplog.messages)


async def test_a_clear_in_slices_counts_once(log: AuditLog, caplog: pytest.LogCaptureFixture) -> None:
    unix = caller_at("", "node.sock")
    log.request(unix, "", ("clear_slice", 3, b""))
    line = "Request from the Unix socket to clear the evictable records of database 3."
    assert caplog.messages == [line]
    log.request(unix, "", ("clear_slice", 3, b"next"))
    log.request(unix, "", ("clear", 3, False))
    log.request(unix, "", ("batch", [("delete", 3, b"key")]))
    await until(lambda: not log._clears._events)
    assert caplog.messages == [line]


# --- Who did what


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[RunningNode]:
    monkeypatch.setenv("KEYSPACE_HTTP_TOKEN", "the token of this node")
    with running_node(secret=SECRET, http=ANY_PORT, redis=ANY_PORT, kyoto=ANY_PORT, tyrant=ANY_PORT) as running:
        yield running


def cache_of(node: RunningNode, database: int = 0, **options: Any) -> KeyspaceCache:
    location = f"{node.location.removesuffix('/0')}/{database}"
    return KeyspaceCache(location, {"OPTIONS": {"replica": False, **options}})


@with_nodes
async def test_failed_logins_are_logged_on_each_port(node: RunningNode) -> None:
    cache_of(node, secret=SECRET).set("city", "Rome")
    await cache_of(node, secret=SECRET).aset("city", "Rome")
    say(port_of(node, "main"), b"")
    assert fetch(node, "/metrics", Authorization="Bearer the token of this node")[0] == 200
    with redis.Redis("127.0.0.1", port_of(node, "redis"), password=SECRET) as client:
        assert client.ping()
    assert "Failed login" not in node.errors()

    for options, words in [({"secret": GUESS}, "It has another one"), ({}, "has no secret")]:
        with pytest.raises(AuthenticationFailed):
            cache_of(node, **options).set("city", "Rome")
        await_line(node, "Failed login", "main", words)
    for request, words in [
        (f"AUTH '{GUESS}'", "wrong user name or password"),
        (f"GET '{GUESS}'", "a command without a password"),
        ("HELLO 3", "HELLO without a password"),
    ]:
        say(port_of(node, "redis"), f"{request}\r\n".encode())
        await_line(node, "Failed login", "redis", words)
    assert fetch(node, "/metrics", Authorization=f"Bearer {GUESS}")[0] == 401
    await_line(node, "Failed login", "http", "no valid token")
    assert not re.search(f"{GUESS}|{SECRET}|the token of", node.errors())


@with_nodes
@pytest.mark.parametrize("uses_tls", [False, True])
async def test_a_client_that_finds_a_cluster_at_its_only_address_is_no_failed_login(
    tmp_path: Path, uses_tls: bool
) -> None:
    files = Certificates(tmp_path)
    node_tls = {"tls_ca": files.ca, **files.node_options()} if uses_tls else {}
    client_tls = {"tls": {"ca": files.ca, "cert": files.cert, "key": files.key}} if uses_tls else {}
    with running_cluster(secret=SECRET, **node_tls) as cluster:
        # Each call needs its own address, or the second would already know that this is a cluster.
        first, second, _ = cluster.nodes.values()
        cache_of(first, secret=SECRET, **client_tls).set("city", "Rome")
        assert await cache_of(second, secret=SECRET, **client_tls).aget("city") == "Rome"
        for member in (first, second):
            with pytest.raises(AuthenticationFailed):
                cache_of(member, **client_tls).get("city")
            await_line(member, "Failed login", "main", "has no secret")
            assert member.errors().count("Failed login") == 1


@with_nodes
def test_a_missing_certificate_is_logged_on_each_port(tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    ports = dict.fromkeys(("redis", "kyoto", "tyrant"), ANY_PORT)
    context = ssl.create_default_context(cafile=files.ca)
    with running_node(secret=SECRET, tls_ca=files.ca, **files.node_options(), **ports) as node:
        for name in ("main", *ports):
            say(port_of(node, name), b"")
        assert "Failed login" not in node.errors()
        for name in ("main", *ports):
            plain = socket.create_connection(("127.0.0.1", port_of(node, name)), WAIT_S)
            with context.wrap_socket(plain, server_hostname="127.0.0.1"):
                await_line(node, "Failed login", name, "TLS handshake failed: PEER_DID_NOT_RETURN_A_CERTIFICATE")


@with_nodes
def test_a_missing_certificate_is_logged_before_a_cluster_has_formed(tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    context = ssl.create_default_context(cafile=files.ca)
    (port,) = free_ports(1)
    log = tmp_path / "log"
    with socket.socket() as absent, log.open("w") as errors:
        absent.bind(("127.0.0.1", 0))
        options = {"id": "n1", "data": tmp_path / "n1", "listen": port, "tls_ca": files.ca, **files.node_options()}
        command = node_command(*option_flags(options), f"--peer=n2=127.0.0.1:{absent.getsockname()[1]}")

        def is_logged() -> re.Match[str] | None:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), WAIT_S) as plain:
                with context.wrap_socket(plain, server_hostname="127.0.0.1") as connection:
                    connection.recv(1)
            return re.search(rf"Failed login from 127\.0\.0\.1:\d+ on port {port}: The TLS", log.read_text())

        with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=errors):
            await_condition(is_logged)


@with_nodes
def test_each_way_to_clear_is_logged(node: RunningNode) -> None:
    cache_of(node, 1, secret=SECRET).clear()
    await_line(node, "Request", "main", rf"{os.getpid()}\) to clear the evictable records of database 1\.")
    cache_of(node, 2, secret=SECRET).clear(everything=True)
    await_line(node, "Request", "main", r"to clear all records of database 2\.")
    with cache_of(node, 3, secret=SECRET).batch() as batch:
        batch.set("city", "Rome")
        batch.clear()
    await_line(node, "Request", "main", r"to clear the evictable records of database 3\.")
    with redis.Redis("127.0.0.1", port_of(node, "redis"), db=4, password=SECRET) as client:
        client.flushdb()
        await_line(node, "Request", "redis", r"to clear all records of database 4\.")
        client.flushall()
        await_line(node, "Request", "redis", r"to clear all records of databases 0, 1, 2, .*, 15\.")
    say(port_of(node, "kyoto"), b"GET /rpc/clear?DB=5 HTTP/1.0\r\n\r\n")
    await_line(node, "Request", "kyoto", r"to clear all records of database 5\.")
    say(port_of(node, "tyrant"), b"\xc8\x72")
    await_line(node, "Request", "tyrant", r"to clear all records of database 0\.")


@with_nodes
def test_a_clear_in_a_script_is_logged(node: RunningNode) -> None:
    pytest.importorskip("lupa")
    with redis.Redis("127.0.0.1", port_of(node, "redis"), db=1, password=SECRET) as client:
        client.eval("return redis.call('flushdb')", 0)
    await_line(node, "Request", "redis", r"to clear all records of database 1\.")
    with redis.Redis("127.0.0.1", port_of(node, "redis"), db=2, password=SECRET) as client:
        client.pipeline().incr("visits").flushdb().execute()
    await_line(node, "Request", "redis", r"to clear all records of database 2\.")


@with_nodes
def test_changes_of_members_are_logged() -> None:
    with running_cluster(secret=SECRET) as cluster:
        leader = cluster.leader()
        follower, _ = cluster.followers()
        security = make_security(uses_tls=False, secret=SECRET)
        cluster.join("n4")
        await_line(leader, "Request", "main", f"to join as n4 at {cluster.addresses['n4']}")
        for call, words in [
            (("change_member", "promote", "n4"), "to promote the member n4"),
            (("move_member", "n4", cluster.addresses["n4"]), "to move the member n4 to 127.0.0.1"),
            (("change_member", "remove", "n4"), "to remove the member n4"),
            (("transfer_leadership", follower.node_id), f"to transfer the leadership to {follower.node_id}"),
        ]:
            with contextlib.suppress(KeyspaceError):  # n4 may still be catching up
                ask_node(Endpoint(*parse_listen(leader.address)), security, *call, timeout_ms=10_000)
            await_line(leader, "Request", "main", words)


@with_nodes
def test_a_conversion_is_logged() -> None:
    with running_node() as node:
        assert run("keyspace_members", "create", "--location", node.location).error is None
        await_line(node, "Request", "main", "to convert this node to a cluster")


# --- Strangers


@with_nodes
@pytest.mark.parametrize("secret", [SECRET, None])
def test_strangers_neither_forge_nor_flood_a_members_log(secret: str | None) -> None:
    nonce = {"nonce": os.urandom(32)} if secret else {}
    ports = dict.fromkeys(("http", "redis", "kyoto", "tyrant"), ANY_PORT)
    with running_cluster(2, secret=secret, **ports) as cluster:
        node = cluster.leader()
        before = len(node.errors())
        for number in range(ATTEMPTS):
            text = f"{number}{FORGED}"
            refusal = (0, "protocol", text + "x" * 10_000)
            for messages in [
                [peer_hello(text, **nonce), refusal],
                [peer_hello(text, purpose="signs", **nonce)],
                [peer_hello(text, cluster=text, **nonce), ("proof", None)],
                [peer_hello(text, purpose="ask", **nonce), ("proof", None), refusal],
                [("keyspace", 1, {"role": "client", "process": text, **nonce}), refusal],
                [("keyspace", 1, {"role": "client", "cluster": text})],
            ]:
                say(port_of(node, "main"), frames(*messages))
            for name in ("main", *ports):
                say(port_of(node, name), text.encode())
                say(port_of(node, name), f"POST /{number} HTTP/1.1\r\nHost: {text}\r\n\r\n".encode())
        log = node.errors()[before:].strip()
    assert "node 0\\x1b[2J 2030" in log
    require_plain_and_short(log, 8)


@with_nodes
def test_strangers_do_not_flood_the_log_over_tls(tmp_path: Path) -> None:
    files = Certificates(tmp_path)
    context = ssl.create_default_context(cafile=files.ca)
    context.check_hostname = False
    with running_node(secret=SECRET, **files.node_options()) as node:
        before = len(node.errors())
        port = port_of(node, "main")
        for _ in range(ATTEMPTS):
            say(port, FORGED.encode())
            say(port, tls_hello(context, "name").replace(b"name", b"n\xe4me"))
            plain = socket.create_connection(("127.0.0.1", port), WAIT_S)
            with context.wrap_socket(plain) as connection, contextlib.suppress(OSError):
                connection.unwrap()
        log = node.errors()[before:].strip()
    require_plain_and_short(log, 3)


def tls_hello(context: ssl.SSLContext, server_name: str) -> bytes:
    sent = ssl.MemoryBIO()
    client = context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname=server_name)
    with contextlib.suppress(ssl.SSLWantReadError):
        client.do_handshake()
    return sent.read()


@pytest.mark.parametrize("is_refusal", [True, False])
def test_a_stranger_at_a_nodes_address_forges_no_error(is_refusal: bool) -> None:
    facts = {"node": FORGED, "databases": 1, "value_bytes_max": 1, "frame_bytes_max": 1 << 20, "nonce": os.urandom(32)}
    answer = (0, AuthenticationFailed.code, FORGED) if is_refusal else ("keyspace", 1, facts)

    def answer_once() -> None:
        connection, _ = listening.accept()
        with connection:
            connection.recv(65536)
            connection.sendall(frames(answer))

    with socket.create_server(("127.0.0.1", 0)) as listening:
        thread = threading.Thread(target=answer_once)
        thread.start()
        cache = KeyspaceCache(f"keyspace://127.0.0.1:{listening.getsockname()[1]}", {"OPTIONS": {"secret": SECRET}})
        with pytest.raises(AuthenticationFailed, match="forged") as raised:
            cache.set("city", "Rome")
        thread.join()
    assert str(raised.value).isprintable()
