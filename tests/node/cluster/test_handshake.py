"""Each side of a link checks the secret itself. Between two real nodes, one side's refusal would hide the other's lapse."""

import pytest

from django_keyspace.exceptions import AuthenticationFailed
from django_keyspace.node.cluster.handshake import LINK, IncomingHandshake, OutgoingHandshake, PeerHello
from django_keyspace.protocol.shared_secret import PROOF

SECRET = b"the secret of this cluster"
A, B = (PeerHello(node, "cluster", LINK, "", 5, ()) for node in ("a.1", "b.1"))


def acceptor(secret: bytes = SECRET) -> IncomingHandshake:
    return IncomingHandshake(B, secret, lambda peer: None)


def test_the_dialler_refuses_a_missing_wrong_or_replayed_proof() -> None:
    dialler = OutgoingHandshake(A, SECRET)
    (wrong,) = acceptor(b"the secret of another cluster").take(*dialler.first())
    (replayed,) = acceptor().take(*OutgoingHandshake(A, SECRET).first())
    for reply in (B.message(), wrong, replayed):
        with pytest.raises(AuthenticationFailed):
            dialler.take(reply)


def test_the_acceptor_refuses_a_node_without_a_secret() -> None:
    with pytest.raises(AuthenticationFailed):
        acceptor().take(A.message())


@pytest.mark.parametrize("kind", ["missing", "wrong", "replayed", "reflected"])
def test_the_acceptor_refuses_a_bad_proof(kind: str) -> None:
    dialler, first, second = OutgoingHandshake(A, SECRET), acceptor(), acceptor()
    (hello,) = dialler.first()
    [(_, proof)] = dialler.take(*first.take(hello))
    first.take((PROOF, proof))
    assert first.done
    reply = PeerHello.parse(*second.take(hello))
    proofs = {"missing": None, "wrong": bytes(32), "replayed": proof, "reflected": reply.proof}
    with pytest.raises(AuthenticationFailed):
        second.take((PROOF, proofs[kind]))
