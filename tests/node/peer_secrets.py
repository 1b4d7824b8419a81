"""Two secrets, and the handshake in which nodes prove that they share one."""

from typing import Any

from django_keyspace.exceptions import AuthenticationFailed
from django_keyspace.node.cluster.handshake import ASK, IncomingHandshake, OutgoingHandshake, PeerHello

OLD, NEW = b"the old secret, long enough", b"the new secret, long enough"


def greet(dialler: bytes, acceptor: bytes) -> bool:
    """Whether two nodes with these secrets accept each other."""
    hellos = [PeerHello(f"{name}.00000001", "c1", ASK, "", 5, (16, 1000)) for name in "ab"]
    calls, called = OutgoingHandshake(hellos[0], dialler), IncomingHandshake(hellos[1], acceptor, lambda peer: None)
    messages: list[Any] = calls.first()
    try:
        while not calls.done:
            messages = called.take(messages[0])
            messages = calls.take(messages[0])
    except AuthenticationFailed:
        return False
    return called.done
