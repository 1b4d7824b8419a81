"""Builds the shell commands that messages suggest to operators. They are complete, and can be pasted as they are."""

import contextlib
import itertools
import os
import shlex
import socket
import sys
from collections.abc import Mapping, Sequence
from typing import Final

from django_keyspace._platform.processes import shell_command
from django_keyspace.node.settings.config import NodeConfig, format_address
from django_keyspace.protocol.addresses import parse_listen
from django_keyspace.protocol.security import is_loopback

NODE_MODULE: Final = "django_keyspace.node"
MANAGEMENT_MODULE: Final = "django_keyspace.management"
PORT_MAX: Final = 65_535


def rejoin_command(config: NodeConfig, members: Sequence[str]) -> str:
    """Return the command that lets a node join its cluster again, as a learner without data.

    Arguments:
        config: the node's configuration.
        members: addresses of other members.
    """
    flags = list(config.command)
    if not flags:
        flags = ["python", "-m", NODE_MODULE, "--id", config.node_id, "--listen", f"{config.host}:{config.port}"]
        flags += ["--data", config.data]
        if config.advertise:
            flags += ["--advertise", config.advertise]
    return shlex.join([*flags, "--join", ",".join(members) or "HOST:PORT"])


def plain_command(config: NodeConfig) -> str:
    """Return the command that starts a node without Django, with the flags that ``keyspace_node`` may have chosen itself."""
    words = [sys.executable or "python", "-m", NODE_MODULE, "--id", config.node_id, "--data", config.data]
    words += ["--listen", format_address(config.host, config.port), "--durability", config.durability]
    return shlex.join(words)


def management_command(config: NodeConfig, name: str, *arguments: str, members: Sequence[str] = ()) -> str:
    """Return a management command for the node's cluster.

    Arguments:
        config: the node's configuration; the command uses the same secret and certificates.
        name: the command, such as ``keyspace_members``.
        *arguments: its arguments.
        members: addresses of members to ask; empty for a command that takes no location.
    """
    words = [sys.executable or "python", "-m", MANAGEMENT_MODULE, name, *arguments]
    if members:
        words += ["--location", f"{'keyspaces' if config.tls_cert else 'keyspace'}://{','.join(members)}"]
        authorities = config.tls_peer_ca or config.tls_ca
        files = (("ca", authorities), ("cert", config.tls_cert), ("key", config.tls_key))
        words += [word for kind, file in files if file for word in (f"--tls-{kind}", file)]
    if config.secret_file:
        words += ["--secret-file", os.path.abspath(config.secret_file)]
    return shlex.join(words)


def joining_command(
    name: str, members: Sequence[str], options: Mapping[str, str | None], shared: Mapping[str, str]
) -> str:
    """Return the command that starts another node, to be run on that node's host.

    If all members are on this machine, so is the new one, on a free port. Otherwise the shell fills in the host's
    address and the home folder.

    Arguments:
        name: the new node's name.
        members: the addresses of the members.
        options: the files for the new node: ``secret_file``, ``tls_cert`` and ``tls_key``.
        shared: the flags that the members share, with their values.
    """
    hosts_and_ports = [parse_listen(member) for member in members]
    first_host, first_port = hosts_and_ports[0]
    words = ["-m", NODE_MODULE, "--id", name]
    if "--log" not in shared:  # nodes find each other through etcd
        words += ["--join", ",".join(members)]
    # For a command, --tls-ca names the CAs of the nodes. A node with that flag would demand client certificates.
    words += _credential_flags({**options, "tls_ca": None})
    for flag, value in shared.items():
        words += [flag, value]
    folder = f"keyspace-{name}"
    if all(is_loopback(host) for host, _ in hosts_and_ports):
        python = shlex.quote(sys.executable or "python")
        data = shlex.quote(os.path.abspath(folder))
        listen = format_address(first_host, _free_port(first_host, max(port for _, port in hosts_and_ports) + 1))
    else:
        python = "python"
        data = f'"$HOME"/{shlex.quote(folder)}'
        listen = f'"$(hostname -I | cut -d" " -f1):{first_port}"'
    return f"{python} {shlex.join(words)} --data {data} --listen {listen}"


def _free_port(host: str, first: int) -> int:
    """Return a free port, from ``first`` on."""
    for port in range(first, PORT_MAX + 1):
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe, contextlib.suppress(OSError):
            probe.bind((host, port))
            return port
    return first


def adding_command(names: Sequence[str], location: str, options: Mapping[str, str | None]) -> str:
    """Return the command that explains how to start a cluster's next node, waits for it, and promotes it to voter.

    Arguments:
        names: the names of the members.
        location: a member's location; empty if the site's settings name the cluster.
        options: the files for the command, including ``tls_ca``; and ``using``, the alias in the settings.
    """
    candidates = (f"n{number}" for number in itertools.count(1))
    name = next(candidate for candidate in candidates if candidate not in names)
    python = sys.executable or "python"
    action = ["keyspace_members", "add", name]
    # With a location, the command needs no Django project. Otherwise, it uses the running manage.py and its settings.
    if location:
        words = [python, "-m", MANAGEMENT_MODULE, *action, "--location", location, *_credential_flags(options)]
    else:
        words = [python, sys.argv[0], *action]
        alias = options.get("using")
        if alias:
            words += ["--using", alias]
    return shell_command(words)


def promotion_advice(name: str, address: str, options: Mapping[str, str | None]) -> str:
    """Return the advice for a new cluster whose only voter is the node ``name`` at ``address``."""
    return (
        f"{name} is the only voter, and nodes that join are learners. To survive a failure, the cluster needs three voters.\n"
        "Add the other nodes, one at a time. This command waits for a node to join, and promotes it to voter:\n"
        f"  {adding_command([name], address, options)}"
    )


def _credential_flags(options: Mapping[str, str | None]) -> list[str]:
    """Flags for the secret and certificates, which nodes and commands have in common."""
    words = []
    for option in ("secret_file", "tls_cert", "tls_key", "tls_ca"):
        if file := options.get(option):
            words += ["--" + option.replace("_", "-"), os.path.abspath(file)]
    return words


def moved_or_copied(config: NodeConfig, members: Sequence[str], why: str) -> str:
    """Return the advice for an operator who started a node from a folder that was last used at another address.

    Arguments:
        config: the node's configuration.
        members: addresses of other members.
        why: what the other members have reported.
    """
    move_command = management_command(
        config, "keyspace_members", "move", config.node_id, config.address, members=members
    )
    recover_flags = [
        "--data",
        config.data,
        "--to",
        f"{config.data.rstrip('/')}-new",
        "--advertise",
        config.address,
        "--copy",
    ]
    return (
        f"The data folder {config.data} of node {config.node_id} was last used at an address other than {config.address}. "
        f"{why} The node cannot tell whether the folder was moved or copied.\nIf the node was moved here, run this and "
        f"restart it:\n  {move_command}\nIf the folder is a copy, create a new cluster from it:\n  "
        f"{management_command(config, 'keyspace_recover', *recover_flags)}"
    )
