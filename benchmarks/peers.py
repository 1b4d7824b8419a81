"""The cache backends that the benchmarks compare, and the servers behind them."""

from __future__ import annotations

import argparse
import importlib.metadata
import importlib.util
import os
import shutil
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

from benchmarks.servers import Server, Workspace
from django_keyspace.testing import running_cluster, running_node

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


@contextmanager
def running(names: Iterable[str], workspace: Workspace) -> Iterator[dict[str, Peer]]:
    """Start each backend with servers of its own, for as long as the block runs."""
    with ExitStack() as stack:
        yield {name: _start(name, workspace, stack) for name in names}


def _start(name: str, workspace: Workspace, stack: ExitStack) -> Peer:
    if name in ("folder", "full"):
        options = {"max_bytes": FULL_BYTES} if name == "full" else {}
        return Peer({"BACKEND": KEYSPACE, "LOCATION": str(workspace.folder(name)), "OPTIONS": options})
    if name.endswith("request"):
        peer = _start(name.removesuffix("request").rstrip("-") or "node", workspace, stack)
        return Peer(peer.settings | {"OPTIONS": peer.settings["OPTIONS"] | {"consistency": "request"}}, peer.pids)
    if name in ("node", "local"):
        node = stack.enter_context(running_node())
        location = node.location if name == "node" else f"keyspace+unix://{node.data}/node.sock"
        return Peer({"BACKEND": KEYSPACE, "LOCATION": location, "OPTIONS": node.options}, (node.pid,))
    if name in ("cluster", "cluster-local"):
        cluster = stack.enter_context(running_cluster())
        local = {"consistency": "session", "replica": str(cluster.followers()[0].data)}
        settings = {"BACKEND": KEYSPACE, "LOCATION": cluster.location, "OPTIONS": {} if name == "cluster" else local}
        return Peer(settings, tuple(node.pid for node in cluster.nodes.values()))
    if name == "memcached":
        server = memcached_server(workspace, name, 256)
        backend = "django.core.cache.backends.memcached.PyLibMCCache"
        return Peer({"BACKEND": backend, "LOCATION": f"127.0.0.1:{server.port}"}, (server.process.pid,))
    if name in ("redis", "vcache"):
        server = redis_server(workspace, name)
        settings = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"redis://127.0.0.1:{server.port}"}
        if name == "vcache":
            settings |= {"BACKEND": "django_vcache.backend.ValkeyCache", "OPTIONS": {"SERIALIZER": "pickle"}}
        return Peer(settings, (server.process.pid,))
    if name == "diskcache":
        return Peer({"BACKEND": "diskcache.DjangoCache", "LOCATION": str(workspace.folder(name))})
    return Peer({"BACKEND": "django.core.cache.backends.locmem.LocMemCache", "OPTIONS": {"MAX_ENTRIES": 10**6}})


def redis_server(workspace: Workspace, name: str, *flags: str) -> Server:
    """Start a Redis that keeps nothing on disk."""
    command = ["redis-server", "--bind", "127.0.0.1", "--save", "", "--dir", str(workspace.folder(name)), *flags]
    return workspace.start_server(name, lambda port: [*command, "--port", str(port)])


def memcached_server(workspace: Workspace, name: str, megabytes: int) -> Server:
    """Start a memcached."""
    command = ["memcached", "-l", "127.0.0.1", "-m", str(megabytes), *(["-u", "nobody"] if os.geteuid() == 0 else [])]
    return workspace.start_server(name, lambda port: [*command, "-p", str(port)])


def distribution_version(distribution: str) -> str:
    """Return the version of an installed distribution."""
    try:
        return importlib.metadata.version(distribution)
    except importlib.metadata.PackageNotFoundError:
        return "not installed"
