"""The cache backends that the benchmarks compare, and the servers behind them."""

import argparse
import importlib.metadata
import importlib.util
import os
import re
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.servers import LOOPBACK, START_TIMEOUT_SECONDS, Host, Server, ServerFailed, Workspace
from django_keyspace.node.process import PACKAGE_ROOT, free_ports
from django_keyspace.testing.cluster import RunningCluster

KEYSPACE = "django_keyspace.backend.KeyspaceCache"
DJANGO_REDIS = "django_redis.cache.RedisCache"
FULL_BYTES = 32_000_000
REDIS_FEATURES = {"redis-synced": ("WAITAOF", (7, 2)), "redis-tracking": ("client-side caching", (7, 4))}
"""What a backend needs of Redis, and the first version that has it."""
KEEP_COPIES = ("node", "cluster", "redis-tracking")
"""The backends whose workers keep popular values in memory, and so take long to warm up."""
TITLES = {
    "folder": "Folder",
    "full": "Full folder",
    "node": "Node",
    "local": "Node, local reads",
    "cluster": "Three nodes",
    "cluster-local": "Three nodes, local reads",
    "memcached": "memcached",
    "redis": "django-redis",
    "redis-synced": "django-redis, three synced servers",
    "redis-tracking": "django-redis, client-side caching",
    "vcache": "django-vcache",
    "diskcache": "diskcache",
    "locmem": "LocMemCache",
}
_NEEDS = {
    "memcached": ("pylibmc", "memcached"),
    "redis": ("django_redis", "redis-server"),
    "redis-synced": ("django_redis", "redis-server"),
    "redis-tracking": ("django_redis", "redis-server"),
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
    if importlib.util.find_spec(package) is None:
        return f"the package {package} is not installed"
    if name in REDIS_FEATURES:
        return _why_redis_lacks(*REDIS_FEATURES[name])
    return None


def _why_redis_lacks(feature: str, since: tuple[int, int]) -> str | None:
    """Return why the ``redis-server`` on the path lacks a feature, or None if it has it."""
    banner = subprocess.run(["redis-server", "--version"], capture_output=True, text=True).stdout
    version = re.search(r"v=(\d+)\.(\d+)", banner)
    if version is None:
        return "redis-server --version names no version"
    major, minor = map(int, version.groups())
    if (major, minor) < since:
        return (
            f"redis-server {major}.{minor} has no {feature}. Put version {since[0]}.{since[1]} or later first in PATH."
        )
    return None


def chosen(parser: argparse.ArgumentParser, only: str) -> list[str]:
    """Return the backends of ``--only`` that can run here, and report the others."""
    names = only.split(",")
    if unknown := set(names) - set(TITLES):
        parser.error(f"unknown backends: {', '.join(sorted(unknown))}. Choose from {', '.join(TITLES)}.")
    runnable = []
    for name in names:
        if reason := missing(name):
            print(f"{name} is left out: {reason}", file=sys.stderr)
        else:
            runnable.append(name)
    return runnable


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


def start_nodes(
    name: str,
    workspace: Workspace,
    stack: ExitStack,
    hosts: Sequence[Host] = (LOOPBACK,) * 3,
    root: Path = PACKAGE_ROOT,
    flags: Sequence[str] = (),
) -> Peer:
    """Start a backend's nodes, which import the package from ``root``. They run until the stack closes."""
    nodes = _Nodes(workspace.folder(name), hosts if name.startswith("cluster") else hosts[:1], list(flags))
    stack.callback(nodes.close)
    for node in nodes.nodes.values():
        node.root = root
    nodes.start()
    location, options = nodes.location, dict(nodes.options)
    if name.startswith("cluster"):
        nodes.leader()
    if name == "local":
        location = f"keyspace+unix://{nodes.nodes['n1'].data}/node.sock"
    elif name == "cluster-local":
        options |= {"consistency": "session", "replica": str(nodes.followers()[0].data)}
    pids = tuple(node.pid for node in nodes.nodes.values())
    return Peer({"BACKEND": KEYSPACE, "LOCATION": location, "OPTIONS": options}, pids)


def _start_synced_redis(name: str, workspace: Workspace, hosts: Sequence[Host]) -> Peer:
    """Start a primary and two replicas, one on each host. A write waits for the primary's disk and one replica's."""
    durable = ["--appendonly", "yes", "--appendfsync", "always"]
    first, *others = hosts
    # By default, a primary waits five seconds for more replicas before it sends them its data.
    primary = redis_server(workspace, f"{name}-1", *durable, "--repl-diskless-sync-delay", "0", host=first)
    servers = [primary]
    for number, host in enumerate(others, start=2):
        follows = ["--replicaof", first.address, str(primary.port)]
        servers.append(redis_server(workspace, f"{name}-{number}", *durable, *follows, host=host))
    location = f"redis://{first.address}:{primary.port}"
    _await_replicas(location, len(others))
    options = {"REDIS_CLIENT_CLASS": "benchmarks.synced_redis.SyncedRedis"}
    pids = tuple(server.process.pid for server in servers)
    return Peer({"BACKEND": DJANGO_REDIS, "LOCATION": location, "OPTIONS": options}, pids)


def _await_replicas(location: str, count: int) -> None:
    """Wait until so many replicas have a new write on disk."""
    import redis

    give_up_at_s = time.monotonic() + START_TIMEOUT_SECONDS
    with redis.Redis.from_url(location) as client:
        while time.monotonic() < give_up_at_s:
            client.set("ready", 1)
            _, on_replicas = client.execute_command("WAITAOF", 1, count, 100)
            if on_replicas == count:
                return
    raise ServerFailed(f"Redis' replicas were not ready within {START_TIMEOUT_SECONDS:.0f} s")


def _start(name: str, workspace: Workspace, hosts: Sequence[Host], stack: ExitStack) -> Peer:
    if name in ("folder", "full"):
        options = {"max_bytes": FULL_BYTES} if name == "full" else {}
        return Peer({"BACKEND": KEYSPACE, "LOCATION": str(workspace.folder(name)), "OPTIONS": options})
    if name in ("node", "local") or name.startswith("cluster"):
        return start_nodes(name, workspace, stack, hosts)
    if name == "redis-synced":
        return _start_synced_redis(name, workspace, hosts)
    host = hosts[0]
    if name == "memcached":
        server = memcached_server(workspace, name, 256, host)
        backend = "django.core.cache.backends.memcached.PyLibMCCache"
        return Peer({"BACKEND": backend, "LOCATION": f"{host.address}:{server.port}"}, (server.process.pid,))
    if name in ("redis", "redis-tracking", "vcache"):
        server = redis_server(workspace, name, host=host)
        location = f"redis://{host.address}:{server.port}"
        settings: dict[str, Any] = {"BACKEND": DJANGO_REDIS, "LOCATION": location}
        if name == "vcache":
            settings |= {"BACKEND": "django_vcache.backend.ValkeyCache", "OPTIONS": {"SERIALIZER": "pickle"}}
        elif name == "redis-tracking":
            settings["OPTIONS"] = {"CONNECTION_POOL_CLASS": "benchmarks.tracking_redis.TrackingPool"}
        return Peer(settings, (server.process.pid,))
    if name == "diskcache":
        return Peer({"BACKEND": "diskcache.DjangoCache", "LOCATION": str(workspace.folder(name))})
    return Peer({"BACKEND": "django.core.cache.backends.locmem.LocMemCache", "OPTIONS": {"MAX_ENTRIES": 10**6}})


def redis_server(workspace: Workspace, name: str, *flags: str, host: Host = LOOPBACK) -> Server:
    """Start a Redis. It keeps nothing on disk, unless the flags say so."""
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
