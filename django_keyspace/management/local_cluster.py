"""Runs the nodes of a development cluster on this machine, as child processes."""

import contextlib
import json
import os
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from time import monotonic, sleep
from typing import Any, Final

from django.core.management.base import CommandError

from django_keyspace._platform.features import require_cluster_members
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.node.process import (
    STOP_TIMEOUT_S,
    NodeProcess,
    free_ports,
    is_free,
    node_command,
    node_environment,
    peer_flags,
)
from django_keyspace.protocol.addresses import PORT_DEFAULT
from django_keyspace.protocol.security import make_security
from django_keyspace.store.files.file_ownership import give_to_owner, make_folders
from django_keyspace.tools.cluster.diagnosis import Answers, why_no_leader
from django_keyspace.tools.cluster.node_client import NodeGroup, ask_all, endpoint_of

PLAN_FILE: Final = "cluster.json"
PLAN_FORMAT: Final = 1
HOST: Final = "127.0.0.1"
START_TIMEOUT_S: Final = 60.0
ASK_TIMEOUT_MS: Final = 1_000
POLL_INTERVAL_S: Final = 0.1
LOG_LINES_SHOWN: Final = 5


@dataclass(frozen=True, slots=True)
class ClusterLayout:
    """The nodes and their addresses. The plan is stored with the data, so that the next start finds the same nodes.

    Attributes:
        folder: where the data is: a folder for each node, and its log.
        addresses: the nodes' addresses, by name.
        is_new: whether it was made just now.
    """

    folder: Path
    addresses: Mapping[str, str]
    is_new: bool


def make_plan(folder: Path, nodes: int | None, port: int | None) -> ClusterLayout:
    """Return the plan that is stored in a folder, or a new one.

    Arguments:
        folder: made if it does not exist.
        nodes: the number of nodes; None for the stored number, or three.
        port: the first node's port; the others follow it. 0 picks free ports; None uses the stored ones, or 7080.
    Raises:
        ConfigurationError: the folder has a different or invalid plan. Nothing was changed.
    """
    require_cluster_members()
    file = folder / PLAN_FILE
    if file.exists():
        addresses = _read_plan(file)
        stored_port = int(next(iter(addresses.values())).rpartition(":")[2])
        # The nodes have recorded each other's addresses, so the flags must agree with the stored plan.
        if nodes not in (None, len(addresses)) or (port and port != stored_port):
            raise ConfigurationError(
                f"{folder} holds a cluster of {len(addresses)} nodes from port {stored_port} on. Nothing was changed. Start "
                "it without --nodes and --port, or choose another folder with --data. To add nodes, use --join and "
                "keyspace_members."
            )
        return ClusterLayout(folder, addresses, is_new=False)
    count = 3 if nodes is None else nodes
    if not 1 <= count <= 9:
        raise ConfigurationError(f"A cluster for development has 1 to 9 nodes, not {count}.")
    if port == 0:
        ports = free_ports(count)
    else:
        first_port = PORT_DEFAULT if port is None else port
        ports = list(range(first_port, first_port + count))
    if ports[0] < 0:
        raise ConfigurationError(f"There is no port {port}. Pass a --port from 0 to 65535.")
    if ports[-1] > 65_535:
        raise ConfigurationError(f"There is no port {ports[-1]}. Pass a lower --port.")
    return ClusterLayout(
        folder, {f"n{number}": f"{HOST}:{node_port}" for number, node_port in enumerate(ports, 1)}, is_new=True
    )


def _read_plan(file: Path) -> dict[str, str]:
    try:
        plan = json.loads(file.read_text(encoding="utf-8"))
        if plan["format"] != PLAN_FORMAT:
            raise ConfigurationError(
                f"{file} was written by another release (format {plan['format']!r:.20}). It was not touched."
            )
        return {str(name): str(address) for name, address in plan["nodes"].items()}
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
        raise ConfigurationError(
            f"{file} cannot be read: {error}. It was not touched. Choose another folder."
        ) from error


class LocalNode(NodeProcess):
    """A node that logs to a file.

    Attributes:
        name: its name.
        address: where it listens.
        log_file: where it logs.
    """

    def __init__(self, plan: ClusterLayout, name: str, flags: Sequence[str]) -> None:
        self.name = name
        self.address = plan.addresses[name]
        self.data = plan.folder / name
        self.log_file = plan.folder / f"{name}.log"
        own_flags = ["--id", name, "--listen", self.address, "--data", str(self.data)]
        self._command = node_command(*own_flags, *peer_flags(name, plan.addresses), *flags)

    def start(self) -> None:
        """Start the process; it may take a while until it serves."""
        with self.log_file.open("ab") as log:
            give_to_owner(str(self.log_file))
            # In its own session the node does not get Ctrl-C, so this process can stop it cleanly.
            self._spawn(self._command, node_environment(), log, log, new_session=True)

    def last_words(self) -> str:
        """Return the end of the node's log."""
        with contextlib.suppress(OSError):
            lines = self.log_file.read_text(encoding="utf-8", errors="replace").splitlines()
            return "\n".join(f"    {line}" for line in lines[-LOG_LINES_SHOWN:])
        return ""


class LocalCluster:
    """All nodes of a plan.

    Arguments:
        plan: the nodes and their addresses.
        flags: extra flags for the nodes.

    Attributes:
        nodes: its nodes.
        group: the addresses and credentials for contacting the nodes.
    """

    def __init__(self, plan: ClusterLayout, flags: Sequence[str] = ()) -> None:
        self.plan = plan
        self.nodes = [LocalNode(plan, name, flags) for name in plan.addresses]
        endpoints = tuple(endpoint_of(address) for address in plan.addresses.values())
        self.group = NodeGroup(endpoints, make_security(uses_tls=False), self.location)

    @property
    def location(self) -> str:
        """``LOCATION`` of its first database."""
        return f"keyspace://{','.join(self.plan.addresses.values())}/0"

    def require_free_ports(self) -> None:
        """Raise :class:`ConfigurationError` if a node could not listen on its address."""
        taken = ", ".join(
            str(endpoint) for endpoint in self.group.endpoints if not is_free(endpoint.host, endpoint.port)
        )
        if not taken:
            return
        remedy = (
            "If a node is running there, stop it. Otherwise, choose another first port with --port (0 picks free ports)."
            if self.plan.is_new
            else f"The cluster in {self.plan.folder} cannot change its ports, and may be running already. Stop the "
            "program that has them, or start a new cluster with --data and --port."
        )
        raise ConfigurationError(f"Cannot listen on {taken}: in use, or not allowed for this user. {remedy}")

    def start(self) -> None:
        """Save the plan, and start all nodes."""
        folder = self.plan.folder
        try:
            make_folders(str(folder))
            plan: dict[str, Any] = {"format": PLAN_FORMAT, "nodes": dict(self.plan.addresses)}
            (folder / PLAN_FILE).write_text(json.dumps(plan, indent=2) + "\n", encoding="utf-8")
            give_to_owner(str(folder / PLAN_FILE))
        except OSError as error:
            raise ConfigurationError(f"The folder {folder} cannot be used: {error.strerror or error}.") from error
        for node in self.nodes:
            node.start()

    def ask(self) -> Answers:
        """Ask the nodes for their status. Silent nodes get their names from the plan, since no other may be left to tell."""
        answers = ask_all(self.group, ASK_TIMEOUT_MS)
        names = {node.address: node.name for node in self.nodes}
        for answer in answers.answers:
            answer.name = answer.name or names.get(str(answer.endpoint), "")
        return answers

    def await_leader(self, timeout_s: float = START_TIMEOUT_S) -> Answers:
        """Wait until all of this cluster's nodes answer and one is the leader, and return their answers.

        Raises:
            CommandError: a node has exited, or the wait timed out.
        """
        deadline_s = monotonic() + timeout_s
        while True:
            answers = self.ask()
            self.require_running()
            # If another cluster is already running from this folder, its nodes answer at the same addresses, and ours
            # will exit. The process ids tell them apart.
            answering_pids = {status["process"] for status in answers.statuses}
            all_answer = all(node.pid in answering_pids for node in self.nodes)
            # A single node holds no election. It has no list of members either, so "freshest" is None.
            if all_answer and (answers.leader is not None or answers.freshest is None):
                return answers
            if monotonic() >= deadline_s:
                reasons = why_no_leader(answers) or ["Some nodes do not answer."]
                raise CommandError(f"The cluster was not ready within {timeout_s:.0f} s. {' '.join(reasons)}")
            sleep(POLL_INTERVAL_S)

    def require_running(self) -> None:
        """Raise :class:`CommandError` if a node has exited."""
        for node in self.nodes:
            if node.exit_code is not None:
                log_excerpt = f"The last lines of {node.log_file}:\n{node.last_words()}"
                raise CommandError(f"Node {node.name} exited with code {node.exit_code}. {log_excerpt}")

    def stop(self) -> None:
        """Shut all nodes down and wait for them. Drop a new plan if no node has started, so that it binds no later run."""
        for node in self.nodes:
            node.ask_to_stop()
        deadline_s = monotonic() + STOP_TIMEOUT_S
        for node in self.nodes:
            with contextlib.suppress(subprocess.TimeoutExpired):
                node.end(deadline_s)
        if self.plan.is_new and not any(os.path.exists(node.data) for node in self.nodes):
            with contextlib.suppress(OSError):
                (self.plan.folder / PLAN_FILE).unlink()
