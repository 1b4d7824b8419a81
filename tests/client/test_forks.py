"""A fork waits while one of the package's threads may hold a lock of OpenSSL or of the resolver, but not for the network."""

import contextlib
import os
import socket
import ssl
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

from django_keyspace._platform import fork_gate, steady_s
from django_keyspace._platform.threads import DaemonThread
from django_keyspace.client.remote import meet_node
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.protocol import name_lookup
from django_keyspace.protocol.addresses import Endpoint, parse_location
from django_keyspace.protocol.security import make_security
from django_keyspace.testing import running_node
from tests.support.certificates import Certificates
from tests.support.waiting import WAIT_S, await_condition


def connect_in_background(endpoint: Endpoint, files: Certificates, hellos: list[Any]) -> DaemonThread:
    def connect() -> None:
        with contextlib.suppress(KeyspaceError):
            security = make_security(uses_tls=True, tls={"ca": files.ca})
            hellos.append(meet_node(endpoint, timeout_ms=600_000, security=security))

    thread = DaemonThread(target=connect)
    thread.start()
    return thread


def record_protection(monkeypatch: pytest.MonkeyPatch, owner: object, name: str, seen: set[tuple[str, bool]]) -> None:
    original = getattr(owner, name)

    def recorded(*arguments: Any, **keywords: Any) -> Any:
        seen.add((name, bool(fork_gate._blocks)))
        return original(*arguments, **keywords)

    monkeypatch.setattr(owner, name, recorded)


@pytest.mark.skipif(sys.platform == "win32", reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_fork_waits_for_the_running_block_and_holds_back_the_next() -> None:
    inside, has_begun = [], threading.Event()

    def work() -> None:
        for has_to_wait in (True, False):
            with fork_gate.delaying_forks(WAIT_S):
                inside.append("entered")
                has_begun.set()
                if has_to_wait:
                    await_condition(lambda: fork_gate._forks)
                inside.append("left")

    (thread := DaemonThread(target=work)).start()
    has_begun.wait(WAIT_S)
    if not (pid := os.fork()):
        os._exit(inside != ["entered", "left"] or bool(fork_gate._forks))
    thread.join()
    assert os.waitpid(pid, 0) == (pid, 0) and len(inside) == 4


@pytest.mark.slow
@pytest.mark.node
def test_handshakes_and_lookups_delay_forks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files, hellos, seen = Certificates(tmp_path), [], set()
    calls = {
        "wrap_socket": ssl.SSLContext,
        "do_handshake": ssl.SSLSocket,
        "recv": ssl.SSLSocket,
        "_resolve": name_lookup,
    }
    with running_node(**files.node_options()) as node:
        for name, owner in calls.items():
            record_protection(monkeypatch, owner, name, seen)
        connect_in_background(parse_location(node.location).endpoints[0], files, hellos).join()
        name_lookup.look_up("localhost", steady_s() + WAIT_S)
    assert hellos and seen == {(name, True) for name in calls}


def test_a_handshake_with_a_frozen_node_delays_no_fork(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = connect_in_background(Endpoint(*listener.getsockname()), Certificates(tmp_path), [])
        with listener.accept()[0] as frozen:
            assert frozen.recv(1)
            await_condition(lambda: not fork_gate._blocks)
            assert thread.is_alive()
    thread.join()
