"""Each kind of hello is refused if its sender's release is too old, and carries what the last release needs."""

from typing import Any

import pytest

from django_keyspace import __version__
from django_keyspace.exceptions import ProtocolError
from django_keyspace.node.cluster.handshake import LINK, PeerHello
from django_keyspace.operations.durability import SyncRule
from django_keyspace.protocol.frames import ClientHello, NodeHello
from django_keyspace.protocol.releases import OLDEST_RELEASE

HELLOS = {
    "The client": ClientHello(),
    "Node n1": NodeHello(1, "n1", None, 16, 1000, 2000),
    "Node n2": PeerHello("n2.00000002", "c1", LINK, "n2:7080", 5, (16, 1000, 2000)),
}


def parsed(sender: str, **fields: Any) -> Any:
    hello = HELLOS[sender]
    name, version, sent_fields = hello.message()
    return hello.parse((name, version, sent_fields | fields))


@pytest.mark.parametrize("sender", HELLOS)
@pytest.mark.parametrize("release", ["0.1.0", "0.2.0", "0.19.0", "0.19.7.dev1"])
def test_an_old_release_is_refused_with_the_upgrade_step(sender: str, release: str) -> None:
    with pytest.raises(ProtocolError, match=f"{sender} runs django-keyspace {release}.* to 0.20.0 first"):
        parsed(sender, release=release)


@pytest.mark.parametrize("sender", HELLOS)
@pytest.mark.parametrize("release", [OLDEST_RELEASE, __version__, "0.20.0rc1", "0.100.0", "1.0", ""])
def test_other_releases_are_accepted(sender: str, release: str) -> None:
    assert parsed(sender, release=release).release == release


def test_a_member_announces_that_it_waits_for_read_leases() -> None:
    _, _, fields = HELLOS["Node n2"].message()
    assert fields["has_leases"] is True


def test_a_sync_rule_of_a_later_release_counts_as_the_strictest() -> None:
    assert parsed("The client").sync_rule is SyncRule.CACHE
    assert parsed("The client", sync_rule="another").sync_rule is SyncRule.COMMIT
