"""A restore of etcd that loses writes, and the recovery with the commands that the nodes print."""

import contextlib
import re
import shlex
import shutil
import subprocess
from pathlib import Path

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.node.exit_codes import EXIT_CONFIGURATION
from django_keyspace.node.process import node_environment
from django_keyspace.testing.cluster import await_found

from .scene import TROUBLE_TIMEOUT_S, Scene
from .verify import Broken, check_equal

NEWCOMER = "newcomer"


def lose_writes_and_recover(scene: Scene, folder: Path) -> None:
    """Restore the saved snapshot. One node is frozen and one is down until a new history has passed their last index.

    Every node must stop without answering a safe read. Afterwards the fleet runs on a new log, with all its data.
    """
    place = scene.place
    scene.writes()
    check_equal(place)
    frozen, down, *running = names = scene.random.sample(list(place.nodes), len(place.nodes))
    index = place.ask(frozen, "node_status")["applied"]
    scene.node(down).kill()
    with scene.frozen(frozen):
        scene.etcd.servers.restore()
        for name in running:
            _await_stop(scene, name)
        _write_past(scene, index)
    _await_stop(scene, frozen)
    scene.node(down).launch()
    _await_stop(scene, down)
    place.nodes.pop(NEWCOMER).close()
    del place.addresses[NEWCOMER]

    backup, restore = re.findall(
        r"^  (\S.* keyspace_(?:backup|restore) .*)$", scene.node(frozen).errors(), re.MULTILINE
    )[-2:]
    _run(backup, folder)
    scene.etcd.name += "-2"
    for name in names:
        shutil.rmtree(scene.node(name).data)
        place.rejoin(name)
    scene.writes()
    _run(restore, folder)


def _write_past(scene: Scene, index: int) -> None:
    place = scene.place
    place.join(NEWCOMER)

    def write() -> bool | None:
        with contextlib.suppress(KeyspaceError):
            while place.ask(NEWCOMER, "node_status")["applied"] <= index + 10:
                place.ask(NEWCOMER, "set", 0, b"a write", (2, 0, b"another history"), None, "always", timeout_s=2)
            return True
        # If the restored log was pruned, the new node has no store to start from.
        return "lacks entry" in str(place.status(NEWCOMER)) or None

    if await_found(write, TROUBLE_TIMEOUT_S) is None:
        raise Broken(f"A new node cannot write to the restored log: {place.status(NEWCOMER)}")


def _await_stop(scene: Scene, name: str) -> None:
    node = scene.node(name)

    def has_stopped() -> bool | None:
        with contextlib.suppress(KeyspaceError, OSError):
            answer = scene.place.ask(name, "at", "safe", 0, None, ("get", 0, b"a write"), timeout_s=2)
            raise Broken(f"{name} answers a safe read from a history that etcd has lost: {answer}")
        return not node.is_running() or None

    if await_found(has_stopped, TROUBLE_TIMEOUT_S) is None or node.wait() != EXIT_CONFIGURATION:
        raise Broken(f"{name} does not stop with exit code {EXIT_CONFIGURATION} after the restore.")


def _run(command: str, folder: Path) -> None:
    done = subprocess.run(shlex.split(command), cwd=folder, env=node_environment(), capture_output=True, text=True)
    if done.returncode:
        raise Broken(f"{command} failed: {done.stderr}")
