"""Durable stores and SQL databases that have each write on the disk when it returns. Each keeps its files in a given folder."""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks import django_setup
from benchmarks.servers import free_port

Place = dict[str, Any]
"""The settings of a cache alias or of a database."""
_ROOM_FOR_WAITS_MS = 60_000


@contextlib.contextmanager
def _folder(top: Path) -> Iterator[Place]:
    yield _durable_alias(str(top / "store"))


@contextlib.contextmanager
def _node(top: Path) -> Iterator[Place]:
    from django_keyspace.testing import running_node

    with running_node(data=top / "node") as node:
        yield _durable_alias(node.location)


@contextlib.contextmanager
def _three_nodes(top: Path) -> Iterator[Place]:
    from django_keyspace.testing import running_cluster

    with running_cluster(3, data=top / "nodes", secret=django_setup.SECRET_KEY) as cluster:
        yield _durable_alias(cluster.location, secret=django_setup.SECRET_KEY)


def _durable_alias(location: str, **options: object) -> Place:
    options["timeout_ms"] = _ROOM_FOR_WAITS_MS
    return {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": location, "OPTIONS": options}


@contextlib.contextmanager
def _sqlite(top: Path) -> Iterator[Place]:
    database = django_setup.sqlite(top / "shop.sqlite3")
    database["OPTIONS"]["init_command"] = "PRAGMA journal_mode=wal; PRAGMA synchronous=full"
    database["OPTIONS"]["timeout"] = _ROOM_FOR_WAITS_MS / 1000
    yield database


def find_pg_ctl() -> str | None:
    """Return the path of PostgreSQL's ``pg_ctl``, which Debian keeps out of PATH, or None."""
    found = shutil.which("pg_ctl") or max(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"), default=None)
    return None if found is None else os.path.realpath(found)


@contextlib.contextmanager
def _postgresql(top: Path) -> Iterator[Place]:
    pg_ctl = find_pg_ctl() or "pg_ctl"
    data = top / "postgresql"
    data.mkdir()
    user = None
    if os.geteuid() == 0:  # PostgreSQL refuses to run as root
        user = "nobody"
        top.chmod(0o755)
        shutil.chown(data, user)

    def control(*arguments: str) -> None:
        subprocess.run([pg_ctl, "-D", data, *arguments], check=True, user=user, cwd=data, stdout=subprocess.DEVNULL)

    port = free_port()
    control("initdb", "-o", "--username=shop --auth=trust --no-sync")
    server_options = f"-c listen_addresses=127.0.0.1 -c port={port} -c unix_socket_directories=''"
    control("start", "-w", "-l", str(data / "log"), "-o", server_options)
    try:
        yield {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": "postgres",
            "USER": "shop",
            "HOST": "127.0.0.1",
            "PORT": port,
        }
    finally:
        control("stop", "-m", "fast")


PLACES = {"folder": _folder, "node": _node, "nodes": _three_nodes, "sqlite": _sqlite, "postgresql": _postgresql}
