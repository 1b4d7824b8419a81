"""What Windows lacks is refused with a remedy, and nothing is changed."""

import sys
from pathlib import Path

import pytest
from django.core import checks

from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import NotSupported
from django_keyspace.keyspace import Client
from django_keyspace.testing import NodeDidNotStart, running_cluster, running_node
from django_keyspace.testing.cluster import ask_node
from tests.management.conftest import run

pytestmark = pytest.mark.skipif(sys.platform != "win32", reason="other systems have these features")

NO_MEMBERS = "cannot be a member of a cluster. Run a single node"


@pytest.mark.parametrize(
    "command",
    [
        "keyspace_cluster --once",
        "keyspace_node --id=n1 --data=data --listen=127.0.0.1:1 --peer=n2=127.0.0.1:2 --peer=n3=127.0.0.1:3",
        "keyspace_node --id=n1 --data=data --listen=127.0.0.1:1 --join=127.0.0.1:2",
        "keyspace_node --id=n1 --data=data --listen=127.0.0.1:1 --join=127.0.0.1:2 --check",
        "keyspace_node --id=n1 --data=data --listen=127.0.0.1:1 --log=etcd://127.0.0.1:2/test",
        "keyspace_recover --data=data --look",
        "keyspace_restore backup --data=data --id=n1 --advertise=127.0.0.1:1",
    ],
)
def test_commands_make_no_members(command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert NO_MEMBERS in run(*command.split()).error
    assert list(tmp_path.iterdir()) == []


def test_the_test_helpers_make_no_members() -> None:
    with pytest.raises(NotSupported, match=NO_MEMBERS), running_cluster():
        pass
    with (
        pytest.raises(NodeDidNotStart, match=f"exit code 2.*{NO_MEMBERS}"),
        running_node(listen="127.0.0.1:1", join="127.0.0.1:2"),
    ):
        pass


def test_a_node_stays_single_and_keeps_serving() -> None:
    with running_node() as node:
        with pytest.raises(NotSupported, match=NO_MEMBERS):
            ask_node(node, "found_cluster")
        assert KeyspaceCache(node.location, {}).add("key", 1)


@pytest.mark.parametrize(
    ("location", "options", "remedy"),
    [
        ("keyspace://127.0.0.1:1/0", {"replica": "auto"}, "Remove the replica option"),
        ("keyspace+unix:///node.sock", {}, "Use the node's TCP address"),
    ],
)
def test_settings_are_refused_and_checked(location: str, options: dict, remedy: str, settings) -> None:
    with pytest.raises(NotSupported, match=remedy):
        KeyspaceCache(location, {"OPTIONS": options})
    settings.CACHES = {
        "default": {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": location, "OPTIONS": options}
    }
    (message,) = checks.run_checks(tags=["caches"])
    assert message.id == "keyspace.E001" and remedy in message.msg


def test_the_processes_of_a_folder_are_not_listed(store_folder: Path) -> None:
    KeyspaceCache(store_folder, {}).set("key", 1)
    assert "requires Linux" in run("keyspace_clients", "--location", store_folder).error


def test_a_client_refuses_a_unix_socket() -> None:
    with pytest.raises(NotSupported, match="Use the node's TCP address"):
        Client(["/node.sock"])
