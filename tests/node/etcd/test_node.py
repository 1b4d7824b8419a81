"""Node processes with ``--log``: flags, refusals, joining, and migration from and to a bundled cluster."""

import contextlib
import io
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError

from django_keyspace.exceptions import ConfigurationError, TransportError
from django_keyspace.node.config_check import check
from django_keyspace.node.process import NodeDidNotStart, RunningNode, free_ports, option_flags
from django_keyspace.node.settings.cli import config_from
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.testing import running_cluster
from django_keyspace.testing.cluster import ask_node, await_found
from tests.cluster.releases import NEXT, OURS, files_of, make_release
from tests.node.etcd.servers import RealEtcd
from tests.node.replicas import incr, put
from tests.support.certificates import Certificates
from tests.support.earlier_releases import LAST_RELEASE, release_source
from tests.support.waiting import await_condition

LOG = "etcd://10.0.0.1:2379,10.0.0.2:2379/shop"
Make = Callable[..., RunningNode]


def config(**options: Any) -> NodeConfig:
    return config_from({"id": "n1", "data": "/nowhere", "listen": "127.0.0.1:7080", **options}, environment=ENVIRONMENT)


ENVIRONMENT: dict[str, str] = {}


def test_flags(tmp_path: Path) -> None:
    password = tmp_path / "password"
    password.write_text("geheim\n")
    password.chmod(0o600)
    found = config(log=LOG, etcd_user="shop", etcd_password_file=str(password))
    assert str(found.log) == LOG and (found.etcd.user, found.etcd.password) == ("shop", "geheim")
    assert "geheim" not in repr(found)
    toml = tmp_path / "node.toml"
    toml.write_text(f'log = "{LOG}"\netcd_user = "shop"\nshared_snapshots = "{tmp_path}"\n')
    options = {"id": "n1", "data": "/nowhere", "config": str(toml)}
    found = config_from(options, environment={"KEYSPACE_ETCD_PASSWORD": "x"})
    assert (found.etcd.password, found.shared_snapshots) == ("x", str(tmp_path))
    found = config(log=LOG, shared_snapshots=str(tmp_path))
    assert found.shared_snapshots == str(tmp_path)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"log": LOG, "peer": ["n2=127.0.0.1:7081"]}, "leave out --peer"),
        ({"log": LOG, "join": "127.0.0.1:7081"}, "leave out --peer"),
        ({"etcd_user": "shop"}, "give its address with --log"),
        ({"log": LOG, "etcd_user": "shop"}, "given together"),
        ({"log": LOG, "etcd_ca": "ca.pem"}, "etcds://"),
        ({"log": "etcd://10.0.0.1"}, "name is missing"),
        ({"shared_snapshots": "/"}, "give its address with --log"),
        ({"log": LOG, "shared_snapshots": "/nowhere"}, "Create it, or mount it"),
    ],
)
def test_conflicting_flags(options: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigurationError, match=words):
        config(**options)


def test_config_check_names_the_missing_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "is valid" in check(config(log=LOG))[0]
    monkeypatch.setitem(sys.modules, "h2", None)
    with pytest.raises(ConfigurationError, match=r'python -m pip install "django-keyspace\[etcd\]"'):
        check(config(log=LOG))


@pytest.mark.node
@pytest.mark.exhaustive
def test_startup_names_the_missing_extra(tmp_path: Path) -> None:
    (tmp_path / "h2.py").write_text("raise ImportError('not here')\n")
    command = [sys.executable, "-m", "django_keyspace.node", "--id=n1", f"--data={tmp_path}/n1", f"--log={LOG}"]
    path = os.pathsep.join([str(tmp_path), *sys.path])
    ended = subprocess.run(command, env=os.environ | {"PYTHONPATH": path}, capture_output=True, text=True, timeout=300)
    assert ended.returncode == 2 and 'pip install "django-keyspace[etcd]"' in ended.stderr


@pytest.fixture
def make(tmp_path: Path, one_server: RealEtcd) -> Iterator[Make]:
    """Makes nodes whose log has the name of the test's folder."""
    made: list[RunningNode] = []

    def make_one(name: str, *flags: str, log: str = tmp_path.name, secret: str | None = None) -> RunningNode:
        address = f"--log={one_server.address().rpartition('/')[0]}/{log}"
        (port,) = free_ports(1)
        made.append(RunningNode(tmp_path / name, [address, *flags], name, f"127.0.0.1:{port}", secret))
        return made[-1]

    yield make_one
    for node in made:
        node.kill()
        node.close()


def start(node: RunningNode) -> RunningNode:
    """Start a node, and wait until it answers reads and some node leads."""

    def look() -> bool | None:
        with contextlib.suppress(TransportError):
            ask_node(node, "exists", 0, b"a")
            return ask_node(node, "members")["leader"] is not None or None
        return None

    node.start()
    assert await_found(look)
    return node


def ask(node: RunningNode, *call: Any) -> Any:
    """Have a node do an operation. On a busy machine, it may lead no more for a moment."""

    def look() -> list[Any] | None:
        with contextlib.suppress(TransportError):
            return [ask_node(node, *call)]
        return None

    found = await_found(look)
    assert found is not None
    return found[0]


def run(*arguments: str) -> str:
    """What a command prints."""
    out = io.StringIO()
    call_command(*arguments, stdout=out, stderr=io.StringIO(), no_color=True)
    return out.getvalue()


def says(words: str, *arguments: str) -> bool | None:
    """Whether a command prints such words, as soon as some node leads."""

    def look() -> bool | None:
        with contextlib.suppress(CommandError, SystemExit):
            return re.search(words, run(*arguments)) is not None or None
        return None

    return await_found(look)


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.exhaustive
def test_a_folder_belongs_to_one_log(make: Make, tmp_path: Path) -> None:
    node = start(make("n1"))
    ask(node, *put(b"a"))
    node.stop()
    other = make("n1", log="another")
    with pytest.raises(NodeDidNotStart, match="is empty, and the folder"):
        other.start()
    alone = RunningNode(tmp_path / "n1", [], "n1", "127.0.0.1:0")
    with pytest.raises(NodeDidNotStart, match="start it with --log, as before"):
        alone.start()
    alone.close()
    start(node)
    assert ask(node, "exists", 0, b"a"), "nothing was changed"


@pytest.mark.node
@pytest.mark.exhaustive
def test_a_folder_of_another_kind_is_refused(make: Make, tmp_path: Path) -> None:
    alone = RunningNode(tmp_path / "n1", [], "n1", "127.0.0.1:0")
    alone.start()
    alone.stop()
    alone.close()
    with pytest.raises(NodeDidNotStart, match="a node that ran alone"):
        make("n1").start()


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.exhaustive
def test_new_node_copies_the_store_when_the_log_is_trimmed(make: Make, tmp_path: Path, one_server: RealEtcd) -> None:
    """Over TLS, with a secret and certificates."""
    (tmp_path / "certificates").mkdir()
    certificates = Certificates(tmp_path / "certificates")
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in certificates.node_options().items()]
    flags.append(f"--tls-peer-ca={certificates.ca}")
    first, late = (make(name, *flags, secret="known to friends only") for name in ("n1", "n2"))
    start(first)
    for number in range(20):
        ask(first, *put(b"%d" % number))
    log = f"keyspace/{tmp_path.name}/log/"
    assert one_server.control("del", log, f"{log}{10:020d}").strip() == "9"
    late.start()
    assert await_found(lambda: _equal(first, late))
    assert "the store of the node at" in late.errors()


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.exhaustive
def test_a_certificate_needs_the_trust_of_peers_only_once_there_are_any(make: Make, tmp_path: Path) -> None:
    (tmp_path / "certificates").mkdir()
    certificates = Certificates(tmp_path / "certificates")
    flags = option_flags(certificates.node_options())
    first = start(make("n1", *flags))
    assert not ask(first, "node_status")["warnings"]
    certificates.issue("node", "127.0.0.1")
    await_condition(lambda: "Reloaded the certificate" in first.errors())
    make("n2", *flags).start()
    await_condition(lambda: "Other nodes would refuse" in " ".join(ask(first, "node_status")["warnings"]))


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.exhaustive
def test_a_new_node_takes_a_snapshot_from_the_shared_folder_when_no_other_runs(
    make: Make, tmp_path: Path, one_server: RealEtcd
) -> None:
    folder = tmp_path / "shared"
    folder.mkdir()
    flags = f"--shared-snapshots={folder}", "--snapshot-entries=100"
    first, late = (make(name, *flags) for name in ("n1", "n2"))
    start(first)
    for number in range(130):
        ask(first, *put(b"%d" % number))
    assert await_found(lambda: list(folder.glob("*/*.snapshot")) or None)
    log = f"keyspace/{tmp_path.name}/log/"
    assert one_server.control("del", log, f"{log}{50:020d}").strip() == "49"
    first.stop()
    start(late)
    assert all(ask(late, "get_many", 0, [b"%d" % number for number in range(130)]))


@pytest.mark.slow
@pytest.mark.node
def test_the_commands_for_operators(make: Make) -> None:
    nodes = [start(make("n1")), start(make("n2"))]
    place = f"keyspace://{nodes[0].address}"
    assert says("2 nodes, log in etcd; n[12] leads", "keyspace_status", "--location", place)
    assert says("n[12] leads, and etcd keeps the log; 2 nodes", "keyspace_status", "--check", "--location", place)
    assert says("n[12] leads now", "keyspace_members", "transfer", "--location", place)
    with pytest.raises(CommandError, match="becomes a member by starting"):
        run("keyspace_members", "remove", "n2", "--location", place)
    nodes[0].stop()
    listed = run("keyspace_members", "list", "--location", f"keyspace://{nodes[1].address}")
    assert "n2" in listed and "n1" not in listed, "who has stopped is no member"


@pytest.mark.slow
@pytest.mark.node
def test_data_moves_from_a_bundled_cluster_and_back(make: Make, tmp_path: Path) -> None:
    node = start(make("n1"))
    backup = str(tmp_path / "shop.keyspace")
    with running_cluster(1) as cluster:
        bundled, fleet = f"keyspace://{next(iter(cluster.addresses.values()))}", f"keyspace://{node.address}"
        cluster.ask("n1", *put(b"a", b"1"))
        run("keyspace_copy", bundled, fleet)
        assert ask(node, "exists", 0, b"a")
        ask(node, *put(b"b", b"2"))
        run("keyspace_backup", "--location", fleet, "--to", backup)
        run("keyspace_restore", backup, "--location", bundled, "--yes")
        assert cluster.ask("n1", "exists", 0, b"b")


@pytest.mark.node
@pytest.mark.slow
@pytest.mark.parametrize("founder", [0, 1], ids=["old founds", "new founds"])
@pytest.mark.exhaustive
def test_a_node_of_the_previous_release_shares_the_log(make: Make, tmp_path: Path, founder: int) -> None:
    old, new = nodes = [make("old"), make("new")]
    old.root = release_source(LAST_RELEASE, tmp_path / "release")
    leader, follower = start(nodes[founder]), start(nodes[1 - founder])
    for count in range(1, 5):
        assert await_found(lambda node=leader: ask(node, "node_status")["role"] == "leader" or None)
        assert ask(leader, *put(b"large", bytes([count]) * 1_500_000)) and ask(leader, *incr()) == count
        assert await_found(lambda: _equal(old, new))
        leader.stop()
        if count == 3:
            old.root = new.root  # upgraded in place at its next start
        assert await_found(lambda node=follower: ask(node, "node_status")["role"] == "leader" or None)
        leader, follower = follower, start(leader)
    assert await_found(lambda: _equal(old, new))


def _equal(*nodes: RunningNode) -> bool | None:
    """True as soon as the nodes hold the same."""
    return len({ask(node, "node_digest") for node in nodes}) == 1 or None


@pytest.mark.node
@pytest.mark.slow
def test_a_newer_entry_of_an_earlier_term_is_reported_and_refused(make: Make, tmp_path: Path) -> None:
    node = make("n1")
    node.root = make_release(tmp_path / "next", NEXT)
    start(node)
    ask(node, *incr())
    assert ask_node(node, "node_status")["oldest_release"] == "0.13.0"
    assert node.stop() == 0
    start(node)  # so that the newer entry is in neither the first term nor the last
    ask(node, "double", 0, b"n")
    assert ask_node(node, "node_status")["oldest_release"] == "99.1"
    assert node.stop() == 0
    start(node)
    ask(node, *incr())  # the new term begins with the base version again
    assert ask_node(node, "node_status")["oldest_release"] == "99.1"
    assert node.stop() == 0

    before = files_of(tmp_path / "n1")
    node.root = OURS
    with pytest.raises(NodeDidNotStart, match="Start it with the newer release"):
        node.start()
    assert node.wait(30) == 2
    assert "Traceback" not in node.errors()
    assert files_of(tmp_path / "n1") == before
