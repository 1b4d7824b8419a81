"""The cache backends that the benchmarks compare, and the servers behind them."""

from __future__ import annotations

import argparse
import importlib.metadata
import importlib.util
import os
import secrets
import shutil
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.servers import LOOPBACK, Host, Server, Workspace
from django_keyspace.node.process import free_ports
from django_keyspace.testing.cluster import RunningCluster

KEYSPACE = "django_keyspace.backend.KeyspaceCache"
FULL_BYTES = 32_000_000
TITLES = {
    "folder": "Folder",
    "full": "Full folder",
    "node": "Node",
    "request": "Node, `request`",
    "local": "Node, local reads",
    "cluster": "Three nodes",
    "cluster-request": "Three nodes, `request`",
    "cluster-lease-request": "Three nodes, `request` by lease",
    "cluster-local": "Three nodes, local reads",
    "memcached": "memcached",
    "redis": "django-redis",
    "vcache": "django-vcache",
    "diskcache": "diskcache",
    "locmem": "LocMemCache",
}
_NEEDS = {
    "memcached": ("pylibmc", "memcached"),
    "redis": ("django_redis", "redis-server"),
    "vcache": ("django_vcache", "redis-server"),
    "diskcache": ("diskcache", sys.executable),
}


@dataclass(frozen=True)
class Peer:
    """An entry of ``CACHES``, and the ids of the server processes that work for it."""

    settings: dict[str, Any]
    pids: tuple[int, ...] = ()


def missing(name: str) -> str | None:
    """Return why a backend cannot run here, or None."""
    package, program = _NEEDS.get(name, ("django_keyspace", sys.executable))
    if shutil.which(program) is None:
        return f"the program {program} is not installed"
    return None if importlib.util.find_spec(package) else f"the package {package} is not installed"


def chosen(parser: argparse.ArgumentParser, only: str) -> list[str]:
    """Return the backends of ``--only`` that can run here, and report the others."""
    names = only.split(",")
    if unknown := set(names) - set(TITLES):
        parser.error(f"unknown backends: {', '.join(sorted(unknown))}. Choose from {', '.join(TITLES)}.")
    for name in filter(missing, names):
        print(f"{name} is left out: {missing(name)}", file=sys.stderr)
    return [name for name in names if not missing(name)]


class _Nodes(RunningCluster):
    """One node on each host. A single node has no peers, and so is no cluster."""

    def __init__(self, folder: Path, hosts: Sequence[Host], flags: list[str]) -> None:
        self._hosts = hosts
        super().__init__(folder, len(hosts), None if hosts[0] == LOOPBACK else secrets.token_urlsafe(), flags)
        for node, host in zip(self.nodes.values(), hosts, strict=True):
            node.within = host.prefix

    def _find_addresses(self, names: list[str]) -> list[str]:
        return [f"{host.address}:{port}" for host, port in zip(self._hosts, free_ports(len(names)), strict=True)]


@contextmanager
def running(
    names: Iterable[str], workspace: Workspace, hosts: Sequence[Host] = (LOOPBACK,) * 3
) -> Iterator[dict[str, Peer]]:
    """Start each backend with servers of its own, for as long as the block runs. A single server takes the first host."""
    with ExitStack() as stack:
        yield {name: _start(name, workspace, hosts, stack) for name in names}


def _start_nodes(name: str, workspace: Workspace, hosts: Sequence[Host], stack: ExitStack) -> Peer:
    flags = ["--lease-drift-max=0.1"] if "lease" in name else []
    nodes = _Nodes(workspace.folder(name), hosts if name.startswith("cluster") else hosts[:1], flags)
    stack.callback(nodes.close)
    nodes.start()
    location, options = nodes.location, dict(nodes.options)
    if name.startswith("cluster"):
        nodes.leader()
    if name.endswith("request"):
        options |= {"consistency": "request"} | ({"request_check": "lease"} if "lease" in name else {})
    elif name == "local":
        location = f"keyspace+unix://{nodes.nodes['n1'].data}/node.sock"
    elif name == "cluster-local":
        options |= {"consistency": "session", "replica": str(nodes.followers()[0].data)}
    pids = tuple(node.pid for node in nodes.nodes.values())
    return Peer({"BACKEND": KEYSPACE, "LOCATION": location, "OPTIONS": options}, pids)


def _start(name: str, workspace: Workspace, hosts: Sequence[Host], stack: ExitStack) -> Peer:
    if name in ("folder", "full"):
        options = {"max_bytes": FULL_BYTES} if name == "full" else {}
        return Peer({"BACKEND": KEYSPACE, "LOCATION": str(workspace.folder(name)), "OPTIONS": options})
    if name in ("node", "request", "local") or name.startswith("cluster"):
        return _start_nodes(name, workspace, hosts, stack)
    host = hosts[0]
    if name == "memcached":
        server = memcached_server(workspace, name, 256, host)
        backend = "django.core.cache.backends.memcached.PyLibMCCache"
        return Peer({"BACKEND": backend, "LOCATION": f"{host.address}:{server.port}"}, (server.process.pid,))
    if name in ("redis", "vcache"):
        server = redis_server(workspace, name, host=host)
        location = f"redis://{host.address}:{server.port}"
        settings: dict[str, Any] = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": location}
        if name == "vcache":
            settings |= {"BACKEND": "django_vcache.backend.ValkeyCache", "OPTIONS": {"SERIALIZER": "pickle"}}
        return Peer(settings, (server.process.pid,))
    if name == "diskcache":
        return Peer({"BACKEND": "diskcache.DjangoCache", "LOCATION": str(workspace.folder(name))})
    return Peer({"BACKEND": "django.core.cache.backends.locmem.LocMemCache", "OPTIONS": {"MAX_ENTRIES": 10**6}})


def redis_server(workspace: Workspace, name: str, *flags: str, host: Host = LOOPBACK) -> Server:
    """Start a Redis that keeps nothing on disk."""
    command = ["redis-server", "--bind", host.address, "--save", "", "--dir", str(workspace.folder(name)), *flags]
    if host.namespace:
        command += ["--protected-mode", "no"]  # only the benchmark's own hosts can reach it
    return workspace.start_server(name, lambda port: [*command, "--port", str(port)], host)


def memcached_server(workspace: Workspace, name: str, megabytes: int, host: Host = LOOPBACK) -> Server:
    """Start a memcached."""
    command = ["memcached", "-l", host.address, "-m", str(megabytes), *(["-u", "nobody"] if os.geteuid() == 0 else [])]
    return workspace.start_server(name, lambda port: [*command, "-p", str(port)], host)


def distribution_version(distribution: str) -> str:
    """Return the version of an installed distribution."""
    try:
        return importlib.metadata.version(distribution)
    except importlib.metadata.PackageNotFoundError:
        return "not installed"
