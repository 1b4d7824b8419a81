"""Copied, duplicated and moved data folders of real nodes. Every command that a message suggests is run verbatim."""

import contextlib
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from django_keyspace.testing import RunningCluster, RunningNode, running_cluster
from django_keyspace.testing.cluster import _free_ports

from .helpers import await_copy, await_log, await_true, has, put

pytestmark = pytest.mark.exhaustive

SECRET = "correct horse battery staple"


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RunningCluster]:
    monkeypatch.setenv("KEYSPACE_SECRET", SECRET)
    with running_cluster(3, data=tmp_path / "nodes", secret=SECRET) as cluster:
        yield cluster


def follower(cluster: RunningCluster) -> RunningNode:
    return cluster.followers()[0]


def elsewhere() -> str:
    """An unused address."""
    return f"127.0.0.1:{_free_ports(1)[0]}"


def at(address: str, data: Path, name: str, *flags: str) -> RunningNode:
    """A node on another address."""
    return RunningNode(data, list(flags), name, address, SECRET)


def typed(node: RunningNode, word: str) -> str:
    """Run the command in a node's log that contains a word, verbatim. Returns its output."""
    command = next(line.strip() for line in node.errors().splitlines() if line.startswith("  ") and f" {word} " in line)
    done = subprocess.run(command, shell=True, capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout


@contextlib.contextmanager
def typed_node(node: RunningNode) -> Iterator[None]:
    """Run the start command in a node's log, and keep that node running during the block."""
    command = next(line.strip() for line in node.errors().splitlines() if line.startswith("  ") and "--join" in line)
    process = subprocess.Popen(f"exec {command}", shell=True, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
    try:
        yield
    finally:
        process.terminate()
        process.wait(30)


def status(cluster: RunningCluster) -> str:
    command = [sys.executable, "-m", "django_keyspace.management", "keyspace_status", "--location", cluster.location]
    return subprocess.run(command, capture_output=True, text=True, timeout=60).stdout


def test_copied_folder_stays_out_until_the_operator_confirms_it(cluster: RunningCluster, tmp_path: Path) -> None:
    node = follower(cluster)
    name = node.node_id
    put(cluster, "before", "x")
    await_copy(cluster, name, "before")
    node.stop()
    shutil.copytree(node.data, tmp_path / "copy", ignore=shutil.ignore_patterns("node.sock"))
    address = elsewhere()
    copy = at(address, tmp_path / "copy", name)
    try:
        # The copy must not replace the member even while the member is down.
        copy.launch()
        assert copy.wait(30) == 2
        assert "was last used at an address other than" in copy.errors()
        node.start()
        cluster.leader()
        await_true(lambda: len(cluster.followers()) == 2, "the member is back")
        copy.launch()
        assert copy.wait(30) == 2
        assert f"{name} is running twice" in status(cluster)
        # A new cluster of the copy.
        assert "is in" in typed(copy, "keyspace_recover")
        new = at(address, tmp_path / "copy-new", name)
        try:
            new.start()
            cluster.nodes["new"] = new
            await_copy(cluster, "new", "before")
            await_true(lambda: cluster.ask("new", "members")["nodes"][0]["address"] == address, "its own address")
        finally:
            del cluster.nodes["new"]
            new.close()
        put(cluster, "after", "x")
        await_copy(cluster, name, "after")
    finally:
        copy.close()


def test_member_restored_from_an_older_backup_is_refused(cluster: RunningCluster, tmp_path: Path) -> None:
    node = follower(cluster)
    name = node.node_id
    node.stop()
    shutil.copytree(node.data, tmp_path / "backup", ignore=shutil.ignore_patterns("node.sock"))
    node.start()
    put(cluster, "since", "x")
    await_copy(cluster, name, "since")
    node.stop()
    shutil.rmtree(node.data)
    (tmp_path / "backup").rename(node.data)
    node.launch()
    assert node.wait(30) == 2
    assert f"The data folder of node {name} is an older copy" in node.errors()
    node.data.rename(tmp_path / "older")
    with typed_node(node):
        other = next(one for one in cluster.nodes if one != name)
        await_true(
            lambda: {row["name"]: row["role"] for row in cluster.ask(other, "members")["nodes"]}.get(name) == "learner",
            "it joins again",
        )


def test_wiped_member_prints_the_rejoin_command(cluster: RunningCluster) -> None:
    node = follower(cluster)
    name = node.node_id
    node.stop()
    shutil.rmtree(node.data)
    node.launch()
    assert node.wait(30) == 2
    with typed_node(node):
        other = next(one for one in cluster.nodes if one != name)
        await_true(
            lambda: {row["name"]: row["role"] for row in cluster.ask(other, "members")["nodes"]}.get(name) == "learner",
            "it joins again",
        )


def test_a_member_moves_to_another_address(cluster: RunningCluster, tmp_path: Path) -> None:
    node = follower(cluster)
    name = node.node_id
    node.stop()
    node.data.rename(tmp_path / "moved")
    address = elsewhere()
    moved = at(address, tmp_path / "moved", name)
    moved.launch()
    assert moved.wait(30) == 2
    assert f"is at {address} from now on" in typed(moved, "move")
    cluster.nodes[name], cluster.addresses[name] = moved, address
    moved.start()
    put(cluster, "after the move", "x")
    await_copy(cluster, name, "after the move")
    found = {row["name"]: row["address"] for row in cluster.ask(name, "members")["nodes"]}
    assert found == cluster.addresses


def test_a_whole_cluster_moves(cluster: RunningCluster, tmp_path: Path) -> None:
    put(cluster, "before", "x")
    for node in cluster.nodes.values():
        node.stop()
    names = sorted(cluster.nodes)
    cluster.addresses = {name: f"127.0.0.1:{port}" for name, port in zip(names, _free_ports(3), strict=True)}
    for name in names:
        peers = [f"--peer={other}={address}" for other, address in cluster.addresses.items() if other != name]
        data = cluster.nodes[name].data
        cluster.nodes[name].close()
        cluster.nodes[name] = RunningNode(data, peers, name, cluster.addresses[name], SECRET)
    cluster.nodes["n1"].launch()
    await_log(cluster, "n1", "If all nodes were moved")
    cluster.nodes["n2"].launch()
    for name in ("n1", "n2"):
        cluster.nodes[name].await_ready()
    cluster.leader()
    cluster.nodes["n3"].start()  # starts late: the leader already has its address
    put(cluster, "after", "x")
    await_copy(cluster, "n3", "after")
    assert has(cluster, "n3", "before")
    await_true(
        lambda: {row["name"]: row["address"] for row in cluster.ask("n3", "members")["nodes"]} == cluster.addresses,
        "the cluster knows all addresses",
    )


def test_a_node_with_other_store_settings_is_not_told_to_remove_its_namesake(
    cluster: RunningCluster, tmp_path: Path
) -> None:
    members = ",".join(cluster.addresses.values())
    twin = at(elsewhere(), tmp_path / "twin", follower(cluster).node_id, f"--join={members}", "--databases=3")
    try:
        twin.launch()
        assert twin.wait(30) == 2
        assert "refused the request to join" in twin.errors()
        assert "To remove it" not in twin.errors()
    finally:
        twin.close()


def test_second_machine_with_a_members_name_is_refused(cluster: RunningCluster, tmp_path: Path) -> None:
    node = follower(cluster)
    name = node.node_id
    members = ",".join(cluster.addresses.values())
    twin = at(elsewhere(), tmp_path / "twin", name, f"--join={members}")
    try:
        for is_running in (True, False):
            if not is_running:
                node.stop()
            twin.launch()
            assert twin.wait(30) == 2
            assert f"A node named {name} is already a member" in twin.errors()
        node.start()
        put(cluster, "after", "x")
        await_copy(cluster, name, "after")
        assert {row["role"] for row in cluster.ask(name, "members")["nodes"]} == {"voter"}
        # Replacing the member takes an explicit command.
        node.stop()
        typed(twin, "remove")
        twin.start()
        cluster.nodes[name] = twin
        await_copy(cluster, name, "after")
    finally:
        node.close()
        twin.close()


def test_a_folder_of_an_earlier_release_starts_as_it_is(cluster: RunningCluster, tmp_path: Path) -> None:
    node = follower(cluster)
    name = node.node_id
    node.stop()
    (node.data / "place.json").unlink()
    moved = at(elsewhere(), node.data, name)
    try:
        moved.start()
        cluster.nodes[name] = moved
        put(cluster, "after", "x")
        await_copy(cluster, name, "after")
        await_log(cluster, name, "if it was moved, run:")
        typed(moved, "move")
        await_true(lambda: cluster.ask(name, "members")["nodes"][0]["address"] or None, "it answers")
    finally:
        node.close()
