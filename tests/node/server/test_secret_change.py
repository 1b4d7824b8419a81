"""A site and a node go on while their secret is being changed."""

from itertools import pairwise
from pathlib import Path

from django_keyspace.client.remote import ask_node
from django_keyspace.exceptions import AuthenticationFailed
from django_keyspace.protocol.addresses import parse_location
from django_keyspace.protocol.security import make_security
from django_keyspace.testing import RunningNode, running_node
from django_keyspace.testing.cluster import await_found

OLD, NEW = "the old secret, long enough", "the new secret, long enough"


def is_taken(node: RunningNode, secret: str) -> bool:
    endpoint = parse_location(node.location).endpoints[0]
    try:
        ask_node(endpoint, make_security(uses_tls=False, secret=secret), "exists", 0, b"k", timeout_ms=10_000)
    except AuthenticationFailed:
        return False
    return True


def test_site_keeps_working_during_secret_rotation(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.touch(0o600)
    file.write_text(OLD)
    with running_node(secret_file=str(file)) as node:
        for before, after in pairwise([OLD, f"{OLD}\n{NEW}", f"{NEW}\n{OLD}", NEW]):
            file.write_text(after)
            seen = node.errors().count("Reloaded the")
            node.send_signal(1)
            assert await_found(lambda seen=seen: node.errors().count("Reloaded the") > seen or None)
            assert is_taken(node, after)
            assert is_taken(node, before)
        assert not is_taken(node, OLD)
