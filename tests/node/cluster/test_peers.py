"""Links between nodes over real sockets in one process: admission, delivery and failures."""

import asyncio
import logging
import socket
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.exceptions import KeyspaceError, NodeRemoved, PeerRefused
from django_keyspace.node.cluster import link as links
from django_keyspace.node.cluster import peers
from django_keyspace.node.cluster.bootstrap import Applicant, ask
from django_keyspace.node.cluster.handshake import ASK, PEER_VERSION, PeerHello
from django_keyspace.node.cluster.peers import Credentials, kind_of
from django_keyspace.node.raft import AppendRequest, Entry, Heartbeat, Membership, make_membership, to_wire
from django_keyspace.node.replication.peer_messages import RAFT
from django_keyspace.node.state.identity import Identity, member_info
from django_keyspace.protocol.frames import Encoder
from tests.node.cluster.helpers import IDS, Node, members_of, tls_of, until_linked
from tests.node.cluster.helpers import started as started
from tests.support.certificates import Certificates
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "REDIAL_REFUSED_S", 0.05)
    monkeypatch.setattr(peers, "REDIAL_MAX_S", 0.1)


# --- Delivery


async def test_frames_arrive_in_order_with_their_sender(started: Any) -> None:
    a, b, c = Node("a"), Node("b"), Node("c")
    await started(a, b, c)
    await until_linked(a, b)
    await until_linked(a, c)
    frames = [("ack", number, b"x" * number, None, True, ("inner", -1)) for number in range(200)]
    for frame in frames:
        a.peers.send(b.node, frame)
    c.peers.send(a.node, ("ack", 7))
    a.peers.send("nobody.1", ("ack", 1))
    await until(lambda: len(b.runtime.received) == 200 and a.runtime.received)
    assert b.runtime.received == [(a.node, frame) for frame in frames]
    assert a.runtime.received == [(c.node, ("ack", 7))]
    assert a.peers.connected() == [b.node, c.node]
    assert a.peers.entry_versions == {b.node: 5, c.node: 5}


def append(size_bytes: int, number: int = 1) -> tuple[Any, ...]:
    entry = Entry(number, 1, 1, bytes(size_bytes))
    return (RAFT, *to_wire(AppendRequest("b", "a", 1, number - 1, 1 if number > 1 else 0, (entry,), 0)))


HEARTBEAT = (RAFT, *to_wire(Heartbeat("b", "a", 1, 0, 1, 0, 0)))


async def test_a_heartbeat_overtakes_large_appends_and_snapshots(started: Any) -> None:
    a, b = Node("a"), Node("b")
    await started(a, b)
    await until_linked(a, b)
    chunk = ("chunk", 1, 0, bytes(1_000_000), 0)
    appends = [append(3_000_000, number) for number in range(1, 6)]
    a.peers.send(b.node, chunk)
    for frame in appends:
        a.peers.send(b.node, frame)
    a.peers.send(b.node, HEARTBEAT)
    await until(lambda: len(b.runtime.received) == 7)
    got = [frame for _, frame in b.runtime.received]
    assert got.index(HEARTBEAT) < 3
    assert [frame for frame in got if frame[0] == RAFT and frame != HEARTBEAT] == appends
    assert chunk in got


async def test_socket_receive_buffers_are_small(started: Any) -> None:
    """A heartbeat could not overtake the up to 32 MB that the kernel would buffer by default."""
    a, b = Node("a"), Node("b")
    await started(a, b)
    await until_linked(a, b)
    for link in (a.peers._dialled[b.node], b.peers._accepted[a.node]):
        assert link._transport is not None
        connection = link._transport.get_extra_info("socket")
        assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) <= 2**20


def test_frames_are_told_apart_by_kind() -> None:
    assert kind_of(HEARTBEAT) == links.URGENT
    assert kind_of(append(1)) == links.APPENDS
    assert kind_of(("chunk", 1, 0, b"", 0)) == links.SNAPSHOTS
    assert kind_of(("ack", 1)) == links.URGENT


async def test_send_queue_is_bounded_but_admits_heartbeats(started: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    a, b = Node("a"), Node("b")
    await started(a, b)
    await until_linked(a, b)
    monkeypatch.setattr(links, "SHARES", (10_000, 500_000, 300_000))
    link = a.peers._dialled[b.node]
    link.pause_writing()
    sent = [link.send(append(100_000, number), links.APPENDS) for number in range(1, 11)]
    assert sent == [True] * 4 + [False] * 6
    assert [link.send(("chunk", 1, 0, bytes(200_000), 0), links.SNAPSHOTS) for _ in range(3)] == [True, False, False]
    assert link.send(HEARTBEAT)
    assert link.dropped == 8
    link.resume_writing()
    await until(lambda: len(b.runtime.received) == 6)
    assert b.runtime.received[0] == (a.node, HEARTBEAT)
    assert link.send(append(100_000))


# --- Connecting and disconnecting


async def test_broken_link_reconnects(started: Any) -> None:
    a, b = Node("a"), Node("b")
    await started(a, b)
    await until_linked(a, b)
    first = a.peers._dialled[b.node]
    first.abort()
    await until(lambda: a.peers._dialled.get(b.node) not in (None, first))
    a.peers.send(b.node, ("ack", 1))
    await until(lambda: b.runtime.received)
    # As long as the other link is there, frames get through: only when both are gone is the node lost.
    assert not a.runtime.lost
    await b.end()
    await until(lambda: a.runtime.lost == [b.node])
    # Nothing listens there any more.
    await until(lambda: b.node in a.runtime.gone)


async def test_connected_time_counts_from_the_newest_link(started: Any) -> None:
    a, b = Node("a"), Node("b")
    assert a.peers.connected_ms(b.node) == 0
    await started(a, b)
    await until_linked(a, b)
    a.peers._met_s[b.node] -= 3600
    assert 3600_000 <= a.peers.connected_ms(b.node) < 7200_000
    dialled = a.peers._dialled[b.node]
    dialled.abort()
    await until(lambda: a.peers._dialled.get(b.node) not in (None, dialled))
    assert a.peers.connected_ms(b.node) < 3600_000


async def test_a_silent_link_is_closed(started: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "ALIVE_S", 0.05)
    a, b = Node("a"), Node("b")
    await started(a, b)
    await until_linked(a, b)
    silent = b.peers._accepted[a.node]
    # Half open: the other side neither sends nor receives.
    monkeypatch.setattr(peers, "IDLE_S", 0.3)
    b.peers._watch.cancel()
    await until(lambda: silent.refusal is not None or b.node in a.runtime.lost)


async def test_idle_links_stay_open(started: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "ALIVE_S", 0.02)
    a, b = Node("a"), Node("b")
    await started(a, b)
    await until_linked(a, b)
    before = a.peers._dialled[b.node]
    heard = before.heard_s
    await until(lambda: before.heard_s > heard)
    assert a.peers._dialled[b.node] is before


async def test_node_without_addresses_replies_on_the_inbound_link(started: Any) -> None:
    a, learner = Node("a"), Node("n9")
    membership = members_of(a)
    membership = make_membership(
        membership.voters,
        [learner.node],
        info={**dict(membership.info), learner.node: member_info("n9", learner.address)},
    )
    await started(learner, membership=Membership())
    await started(a, membership=membership)
    await until(lambda: a.node in learner.peers._accepted)
    learner.peers.send(a.node, ("ack", 1))
    await until(lambda: a.runtime.received == [(learner.node, ("ack", 1))])


async def test_a_rejoined_node_does_not_dial_its_predecessor(started: Any) -> None:
    """The snapshot that it gets still lists the member whose disk was lost."""
    a, new = Node("a"), Node("b", node="b.00000003")
    await started(a, membership=members_of(a))
    await started(new, membership=members_of(a, new))
    info = {a.node: member_info("a", a.address), "b.00000002": member_info("b", new.address)}
    new.peers.set_membership(make_membership(info, info=info))
    assert set(new.peers._tasks) == {a.node}


async def test_new_members_are_dialled_and_former_ones_are_not(started: Any) -> None:
    a, b = Node("a"), Node("b")
    await started(a, membership=members_of(a))
    await started(b, membership=members_of(a, b))
    assert not a.peers._tasks
    a.peers.set_membership(members_of(a, b))
    await until_linked(a, b)
    a.peers.set_membership(members_of(a, retired=[b.node]))
    await until(lambda: b.peers.removed is not None)
    assert "its id is never used again" in str(b.peers.removed)
    assert f"--join {a.address}" in str(b.peers.removed)
    assert not a.peers.connected()


# --- Rejected peers


@pytest.mark.parametrize(
    ("stranger", "words"),
    [
        ({"cluster": "another"}, "Check the addresses in their flags"),
        ({"cluster": None}, "belongs to cluster"),
        ({"node": "b.ffffffff", "is_member": False}, "must not vote"),
        ({"node": "a.00000001"}, "connected to itself"),
        ({"secret": b"another secret, also long enough"}, "has a different secret"),
        ({"secret": None}, "the connecting node has none"),
        ({"store": (32, 1000)}, "must be equal on all nodes"),
        ({"release": "0.19.0"}, "Upgrade all sites and nodes to 0.20.0 first"),
        ({"purpose": "party"}, "connections of the kind"),
    ],
)
async def test_rejected_peers_are_told_the_reason(
    started: Any, stranger: dict[str, Any], words: str, caplog: pytest.LogCaptureFixture
) -> None:
    secret = b"the secret that both of them know"
    stranger = {"secret": secret} | stranger
    a, other = Node("a", secret=secret), Node("b", **stranger)
    members = make_membership([a.node, IDS["b"]], info={a.node: member_info("a", a.address)})
    await started(a, membership=members)
    await other.listen()
    # As it would be if it were a member: it dials.
    other.peers.start(other.runtime, make_membership(["x.1"], info={"x.1": member_info("a", a.address)}))
    await until(lambda: words in caplog.text)
    assert not other.peers.connected()
    assert not a.peers.connected()
    await other.end()


async def test_dialled_peer_must_be_the_expected_member(started: Any, caplog: pytest.LogCaptureFixture) -> None:
    a, foreign, wiped = Node("a"), Node("b", cluster="another"), Node("c", node="c.ffffffff")
    info = {"b.00000002": member_info("b", foreign.address), "c.00000003": member_info("c", wiped.address)}
    await started(foreign, wiped, membership=Membership())
    await started(a, membership=make_membership([a.node, *info], info=info))
    await until(lambda: "No link to node b" in caplog.text and "No link to node c" in caplog.text)
    assert "Check the addresses in their flags" in caplog.text
    assert "at that address is c.ffffffff, not c.00000003" in caplog.text
    assert not a.peers.connected()


async def test_newer_incarnation_of_a_member_is_accepted(started: Any) -> None:
    """This node was down while another one lost its data and joined again: the newer incarnation may be the leader."""
    a, again = Node("a"), Node("b", node="b.ffffffff")
    await started(a, membership=make_membership([a.node, IDS["b"]], info={a.node: member_info("a", a.address)}))
    await started(again, membership=members_of(a, again))
    await until(lambda: again.node in a.peers._accepted)


async def test_invalid_frame_closes_the_link(started: Any, caplog: pytest.LogCaptureFixture) -> None:
    a, b = Node("a"), Node("b")
    await started(a, b)
    await until_linked(a, b)
    b.runtime.refuses = True
    broken = a.peers._dialled[b.node]
    a.peers.send(b.node, ("ack", 1))
    await until(lambda: not broken.is_up)
    assert "sent an invalid message" in caplog.text
    assert "sent an invalid message" in str(broken.refusal), "the sender is told why"
    b.runtime.refuses = False
    await until_linked(a, b)


async def test_a_removed_member_is_told_on_its_open_link(started: Any) -> None:
    a, b = Node("a"), Node("b")
    await started(a, b)
    await until_linked(a, b)
    link = b.peers._dialled[a.node]
    a.peers._accepted[b.node].send(("ack", 1))
    a.peers.set_membership(members_of(a, retired=[b.node]))
    await until(lambda: not link.is_up)
    assert isinstance(link.refusal, NodeRemoved)
    assert b.runtime.received == [(a.node, ("ack", 1))]


@pytest.mark.parametrize(
    "garbage",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"\xff" * 100,
        Encoder(10_000).encode(("keyspace", 0, {"role": "peer"})),
        Encoder(10_000).encode(("keyspace", PEER_VERSION, {"role": "peer", "node": "x"})),
        Encoder(10_000).encode(("keyspace", PEER_VERSION, {"role": "peer", "node": 5})),
    ],
)
async def test_invalid_hello_is_refused(started: Any, garbage: bytes) -> None:
    a, b = Node("a"), Node("b")
    await started(a, b)
    reader, writer = await asyncio.open_connection("127.0.0.1", int(a.address.rpartition(":")[2]))
    writer.write(garbage)
    async with asyncio.timeout(30):
        await reader.read()
    writer.close()
    await until_linked(a, b)


async def test_link_version_negotiates_down_to_the_older(started: Any) -> None:
    a, newer = Node("a"), Node("b", version=PEER_VERSION + 5)
    await started(a, newer)
    await until(lambda: newer.node in a.peers._accepted)


async def test_a_frame_above_the_limit_closes_the_link(started: Any, caplog: pytest.LogCaptureFixture) -> None:
    a, b = Node("a"), Node("b")
    await started(a, b)
    await until_linked(a, b)
    b.peers._accepted[a.node]._frame_bytes_max = 1_000_000
    broken = a.peers._dialled[b.node]
    a.peers.send(b.node, append(2_000_000))
    await until(lambda: not broken.is_up)
    assert "exceeds the limit" in caplog.text
    assert not b.runtime.received


# --- Requests from nodes without a cluster


async def test_peer_requests_are_answered_or_refused(started: Any) -> None:
    def answer(peer: PeerHello, frame: tuple[Any, ...], take: Any) -> None:
        take({"node": peer.node, "frame": frame} if frame[0] == "good" else PeerRefused("No."))

    a = Node("a", answer=answer)
    await started(a)
    other = Node("z", cluster=None, purpose=ASK)
    seeker = Applicant(Identity("z", "00000009"), other.hello, other.credentials, lambda members: "")
    assert await ask(seeker, a.address, ("good", 1)) == {"node": "z.00000009", "frame": ("good", 1)}
    with pytest.raises(PeerRefused, match=r"^No\.$"):
        await ask(seeker, a.address, ("bad",))
    with pytest.raises(KeyspaceError):
        await ask(seeker, other.address, ("good",), timeout_s=0.2)
    other.socket.close()


# --- TLS


async def test_peers_use_mutual_tls(started: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    certificates = Certificates(tmp_path)
    a, b = Node("a", tls=tls_of(certificates, "a")), Node("b", tls=tls_of(certificates, "b"))
    await started(a, b)
    await until_linked(a, b)
    a.peers.send(b.node, append(500_000))
    await until(lambda: b.runtime.received)
    assert caplog.text == ""


async def test_untrusted_or_missing_certificate_is_refused(
    started: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    certificates = Certificates(tmp_path)
    a = Node("a", tls=tls_of(certificates, "a"))
    stranger = Node("b", tls=tls_of(certificates, "b", authority=certificates.strangers))
    bare = Node("c", tls=tls_of(certificates, "c"))
    await started(a, membership=members_of(a, stranger))
    await started(stranger, membership=members_of(a, stranger))
    await until(lambda: "certificate is not accepted" in caplog.text)
    # It trusts the right CA but presents no certificate.
    import ssl

    context = ssl.create_default_context(cafile=certificates.ca)
    bare.peers._credentials = Credentials(None, context)
    await started(bare, membership=members_of(a, bare))
    await until(lambda: f"No link to node a at {a.address}: Node c presented no certificate" in caplog.text)
    assert not a.peers.connected()
