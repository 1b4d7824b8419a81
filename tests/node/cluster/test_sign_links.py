"""Signs of life over real sockets, sent by the standby thread."""

import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.node.cluster import sign_links
from django_keyspace.node.cluster.sign_links import send_signs
from django_keyspace.node.io.standby import Standby
from tests.node.cluster.helpers import Node, tls_of, until, until_linked
from tests.node.cluster.helpers import started as started
from tests.support.certificates import Certificates

SIGN = ("sign", 1, "a.00000001")


@pytest.fixture
def always_busy(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[Node], None]]:
    monkeypatch.setattr(sign_links, "ALIVE_S", 0.02)
    standby = Standby()
    yield lambda node: standby.start(send_signs(node.peers, lambda work_ms: SIGN, lambda: 5))
    standby.stop()
    assert "keyspace-standby" not in [thread.name for thread in threading.enumerate()]


@pytest.mark.parametrize("is_secured", [False, True])
async def test_signs_reach_the_members_that_read_them(
    started: Any, always_busy: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture, is_secured: bool
) -> None:
    certificates = Certificates(tmp_path) if is_secured else None

    def node(name: str, **options: Any) -> Node:
        return Node(name, **options, **{"tls": tls_of(certificates, name), "secret": b"s" * 32} if certificates else {})

    a, b = node("a"), node("b")
    await started(a, b)
    await until_linked(a, b)
    caplog.clear()
    always_busy(a)
    await until(lambda: len(b.runtime.received) > 3)
    assert set(b.runtime.received) == {(a.node, SIGN)}
    assert caplog.text == ""


async def test_signs_keep_the_main_links_open(started: Any, always_busy: Any) -> None:
    a, b = Node("a"), Node("b")
    await started(a, b)
    await until_linked(a, b)
    main = b.peers._dialled[a.node], b.peers._accepted[a.node]
    for link in main:
        link._transport.pause_reading()
        link.heard_s = before_s = link.heard_s - 0.1
    always_busy(a)
    await until(lambda: b.runtime.received)
    assert all(link.heard_s > before_s + 0.1 for link in main)


async def test_sign_link_is_dialled_again_and_ends_with_the_main_link(started: Any, always_busy: Any) -> None:
    a, b = Node("a"), Node("b")
    await started(a, b)
    always_busy(a)
    await until(lambda: b.peers._sign_links)
    (first,) = b.peers._sign_links
    first.abort()
    await until(lambda: b.peers._sign_links - {first})
    assert not b.runtime.lost
    await a.peers.stop()
    await until(lambda: not b.peers._sign_links)
