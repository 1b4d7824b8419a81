"""A conversion makes a single node a member, or leaves it as it was."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from django_keyspace.exceptions import ChangeRefused, DiskFailed, KeyspaceError, NoSpace, StorageError
from django_keyspace.node import single_to_cluster
from django_keyspace.node.io.scheduler import LoopScheduler
from django_keyspace.node.log.commit_log import LocalLog
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.node.single_to_cluster import PENDING_IDENTITY_FILE, Conversion, remove_unfinished_conversion
from django_keyspace.node.state.data_folder import DataFolder
from django_keyspace.node.state.identity import IDENTITY_FILE, read_identity
from django_keyspace.store import Store
from django_keyspace.testing import RunningNode, running_node
from django_keyspace.testing.cluster import ask_node, await_found
from tests.node.replicas import incr
from tests.store.helpers import MIB, put, val

ALONE = ["node.json", "node.lock", "store"]


class SingleNode:
    """The parts of a single node that its conversion uses."""

    def __init__(self, path: Path) -> None:
        loop = asyncio.get_running_loop()
        config = NodeConfig(node_id="n1", host="127.0.0.1", port=7080, data=str(path), durability="none", databases=1)
        self.folder = DataFolder(config.data, config.node_id)
        self.disk = self.folder.disk
        self.store = Store(self.folder.store_path, config.store_options())
        self.log = LocalLog(self.store, loop, may_write_inline=True)
        self.scheduler = LoopScheduler(loop)
        self.failure: asyncio.Future[KeyspaceError] = loop.create_future()
        self.conversion = Conversion(
            config, self.folder, self.store, self.log, self.scheduler, lambda: None, self.failure.set_result
        )
        put(self.store, b"order", kept=True)

    async def convert(self) -> Any:
        answer = asyncio.get_running_loop().create_future()
        self.conversion.begin(("found_cluster",), answer.set_result)
        return await answer

    async def count(self) -> Any:
        answer = asyncio.get_running_loop().create_future()
        self.log.propose([incr()], 10, answer.set_result)
        return (await answer)[0]

    def fill(self, *, kept: bool) -> None:
        for number in range(16):
            put(self.store, b"%d" % number, bytes(MIB // 4), kept=kept)


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[SingleNode]:
    node = SingleNode(tmp_path)
    yield node
    node.scheduler.stop()
    node.store.shutdown()
    node.folder.release()


async def test_the_identity_is_pending_only_until_the_commit(node: SingleNode) -> None:
    assert await node.convert() is None
    assert node.folder.identity.cluster and read_identity(node.disk) == node.folder.identity
    assert node.disk.list() == sorted([*ALONE, "generation.json", "journal", "snapshots", "store-1"])


@pytest.mark.parametrize(
    ("kept", "free_mib", "missing_mib"), [(True, 20, 5), (True, 25, 0), (False, 20, 0), (False, 15, 3)]
)
async def test_room_is_checked_first(node: SingleNode, kept: bool, free_mib: int, missing_mib: int) -> None:
    node.fill(kept=kept)
    with mock.patch.object(node.disk, "free_bytes", return_value=free_mib * MIB):
        answer = await node.convert()
    if not missing_mib:
        assert answer is None
        assert sum(file.stat().st_size for file in (node.folder.path / "journal").iterdir()) <= 2 * MIB
        return
    assert isinstance(answer, NoSpace) and f"lacks {missing_mib} MiB" in str(answer)
    assert node.disk.list() == ALONE
    assert await node.count() == 1


def fail_to_build(node: SingleNode) -> Any:
    real = single_to_cluster.open_state

    def open_state(*arguments: Any) -> None:
        real(*arguments)[0].close()
        raise NoSpace("The disk is full.")

    return mock.patch.object(single_to_cluster, "open_state", open_state)


def fail_to_rename(node: SingleNode, error: type[KeyspaceError] = NoSpace) -> Any:
    real = node.disk.rename

    def rename(old: str, new: str) -> None:
        if new == IDENTITY_FILE:
            raise error("It cannot be renamed.")
        real(old, new)

    return mock.patch.object(node.disk, "rename", rename)


@pytest.mark.parametrize("trouble", [fail_to_build, fail_to_rename])
async def test_a_failure_leaves_nothing_behind(node: SingleNode, trouble: Callable[[SingleNode], Any]) -> None:
    with trouble(node):
        assert isinstance(await node.convert(), NoSpace)
    assert node.disk.list() == ALONE
    assert await node.count() == 1
    assert await node.convert() is None


async def test_no_write_is_taken_while_the_identity_is_in_doubt(node: SingleNode) -> None:
    with fail_to_rename(node, DiskFailed):
        answer = await node.convert()
    assert isinstance(answer, StorageError) and "Restart the node" in str(answer)
    results: list[Any] = []
    node.log.propose([incr()], 10, results.extend)
    assert await node.failure is answer
    assert results == [] and node.store.read("get", 0, b"n") is None


async def test_the_files_of_a_former_member_are_never_removed(node: SingleNode) -> None:
    alone = node.folder.identity
    assert await node.convert() is None
    node.folder.become(alone)
    node.conversion._give_up(ChangeRefused("The operator has put the earlier identity back."), lambda error: None)
    names = node.disk.list()
    remove_unfinished_conversion(node.folder)
    answer = await node.convert()
    assert isinstance(answer, ChangeRefused) and "generation.json, journal, snapshots, store-1" in str(answer)
    assert node.disk.list() == names


@pytest.mark.parametrize("is_member", [True, False], ids=["a member", "no other copy"])
async def test_a_stale_pending_identity_costs_no_data(node: SingleNode, is_member: bool) -> None:
    alone = node.folder.identity
    assert await node.convert() is None
    if not is_member:
        node.folder.become(alone)
        node.store.shutdown()
        node.disk.remove("store")
    names = node.disk.list()
    (node.folder.path / PENDING_IDENTITY_FILE).touch()
    remove_unfinished_conversion(node.folder)
    assert node.disk.list() == names


# --- In a process -----------------------------------------------------------------------------------------------------

WITH_TROUBLE = """
import os, sys
from django_keyspace.exceptions import DiskFailed
from django_keyspace.node.__main__ import main
from django_keyspace.node.io.disk import HostDisk
from django_keyspace.node.server.scripts import ScriptService

def fail(*arguments):
    raise DiskFailed("Cannot sync: Input/output error.")

def rename(disk, old, new, real=HostDisk.rename):
    if new == "node.json" and sys.argv[1] == "kill":
        os._exit(9)
    real(disk, old, new)
    if new == "node.json":
        HostDisk.sync_folder = fail

def stop(service, real=ScriptService.stop):
    real(service)
    print("The scripts have stopped.", file=sys.stderr)

HostDisk.rename = rename
ScriptService.stop = stop
sys.exit(main(sys.argv[sys.argv.index("--id") :]))
"""


def convert_with(node: RunningNode, trouble: str) -> int:
    """Run a conversion that ends the node, restart the node, and return the exit code."""
    ask_node(node, "set", 0, b"order", val(b"tea", kept=True), None, "always")
    node.stop()
    node.within = [sys.executable, "-c", WITH_TROUBLE, trouble]
    node.start()
    with pytest.raises(KeyspaceError):
        ask_node(node, "found_cluster", timeout_s=60)
    code = node.wait()
    assert (node.data / "store-1").exists()
    node.within = []
    node.start()
    return code


@pytest.mark.slow
@pytest.mark.node
def test_the_next_start_removes_the_copies_of_a_killed_conversion() -> None:
    with running_node() as node:
        assert convert_with(node, "kill") == 9
        assert {name for name in os.listdir(node.data) if name not in ("node.sock", "node.fresh")} == set(ALONE)
        assert ask_node(node, "get", 0, b"order").endswith(b"tea")


@pytest.mark.slow
@pytest.mark.node
def test_the_node_exits_if_its_new_identity_cannot_be_synced() -> None:
    with running_node() as node:
        assert convert_with(node, "sync") == 1
        assert "cannot tell whether its conversion is on the disk" in node.errors()
        assert "The scripts have stopped." in node.errors()
        assert await_found(lambda: ask_node(node, "members")["leader"])
        assert ask_node(node, "get", 0, b"order").endswith(b"tea")
