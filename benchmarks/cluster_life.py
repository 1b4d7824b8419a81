"""Take three members through deploys, crashes, a lost disk and a backup, and report what a site's visitors notice.

All options but the size are the defaults. The run needs about twelve times that size on the disk. It exits with 1 if a visit
failed, or if the counter of visits is wrong.
"""

import argparse
import io
import json
import os
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from zlib import crc32

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from django.core.management import BaseCommand, call_command

from benchmarks.django_setup import configure
from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.management.commands import keyspace_backup, keyspace_members
from django_keyspace.testing import RunningCluster, running_cluster

DEPLOYS = 4
PAUSE_S = 0.05
RECORD_OVERHEAD_BYTES = 100


def connect(cluster: RunningCluster, database: int, **options: Any) -> KeyspaceCache:
    location = f"{cluster.location.removesuffix('/0')}/{database}"
    return KeyspaceCache(location, {"TIMEOUT": 86_400, "OPTIONS": cluster.options | options})


class Operator:
    """Does the work that visitors should not notice."""

    def __init__(self, cluster: RunningCluster, folder: Path, max_bytes: int, value_bytes: int) -> None:
        self.cluster, self.folder = cluster, folder
        self.cache = connect(cluster, 0, timeout_ms=120_000)
        self.capacity = max_bytes // (value_bytes + RECORD_OVERHEAD_BYTES)
        self.value = os.urandom(value_bytes)
        self.written = 0

    def steps(self) -> dict[str, Callable[[], object]]:
        return {
            "Fill, with four deploys": self.fill_and_deploy,
            "Overflow": partial(self.fill, 0.5),
            "Kill each member": partial(self.restart_each, kill=True),
            "Replace a lost disk": self.replace_disk,
            "Back up": partial(self.command, keyspace_backup.Command(), "--to", str(self.folder / "backup")),
            "Delete a sixteenth by prefix": partial(self.cache.prune, "page:0"),
            "Clear": self.cache.clear,
        }

    def fill(self, share: float) -> None:
        """Write a share of the cache's capacity, under new keys in random order."""
        first, self.written = self.written, self.written + int(share * self.capacity)
        batch = max(min(2**18 // len(self.value), 200), 1)
        for start in range(first, self.written, batch):
            keys = [f"page:{crc32(number.to_bytes(4)):08x}" for number in range(start, start + batch)]
            self.cache.set_many(dict.fromkeys(keys, self.value))

    def fill_and_deploy(self) -> None:
        for _ in range(DEPLOYS):
            self.fill(0.8 / DEPLOYS)
            self.restart_each(kill=False)

    def restart_each(self, *, kill: bool) -> None:
        for name, node in self.cluster.nodes.items():
            if kill:
                node.kill()
            else:
                node.stop()
            node.start()
            while not self.cluster.ask(name, "node_status")["leader"]:
                time.sleep(PAUSE_S)

    def replace_disk(self) -> None:
        node, _ = self.cluster.followers()
        node.kill()
        shutil.rmtree(node.data)
        self.cluster.rejoin(node.node_id)
        self.command(keyspace_members.Command(), "promote", node.node_id)

    def command(self, command: BaseCommand, *arguments: str) -> None:
        call_command(command, *arguments, "--location", self.cluster.location, verbosity=0, stdout=io.StringIO())


class SnapshotCounter:
    """Adds up the snapshots that the members make or receive, by looking into their folders."""

    def __init__(self, cluster: RunningCluster) -> None:
        self.cluster = cluster
        self.sizes: dict[Path, int] = {}

    def total_bytes(self) -> int:
        for node in list(self.cluster.nodes.values()):
            with suppress(FileNotFoundError):
                self.sizes |= {file: file.stat().st_size for file in Path(node.data).glob("snapshots/*.snapshot")}
        return sum(self.sizes.values())


class Visitors:
    """Count a visit, read two values and save a session, up to twenty times a second."""

    def __init__(self, cluster: RunningCluster) -> None:
        self.cluster = cluster
        self.cache, self.sessions = connect(cluster, 0), connect(cluster, 1, evictable=False)
        self.counted = 0
        self.snapshots = SnapshotCounter(cluster)

    def visit(self) -> None:
        self.sessions.incr("visits", default=0)
        self.counted += 1
        self.cache.get_many(["navigation", "footer"])
        self.sessions.set(f"session:{self.counted % 1_000}", {"visit": self.counted})

    def term(self) -> int:
        return int(self.cluster.ask(self.cluster.leader().node_id, "node_status")["term"])

    def visit_during(self, step: Callable[[], object]) -> dict[str, Any]:
        term, began_s, waits_s, errors = self.term(), time.monotonic(), list[float](), Counter[str]()
        before_bytes = snapshot_bytes = self.snapshots.total_bytes()
        with ThreadPoolExecutor(1) as thread:
            running = thread.submit(step)
            while not (waits_s and running.done()):
                time.sleep(PAUSE_S)
                asked_s = time.monotonic()
                try:
                    self.visit()
                except KeyspaceError as error:
                    errors[type(error).__name__] += 1
                waits_s.append(time.monotonic() - asked_s)
                snapshot_bytes = self.snapshots.total_bytes()
            running.result()
        return {
            "seconds": round(time.monotonic() - began_s),
            "visits": len(waits_s),
            "errors": dict(errors) or 0,
            "longest_wait_s": round(max(waits_s), 2),
            "elections": self.term() - term,
            "snapshots_mib": round((snapshot_bytes - before_bytes) / 2**20),
        }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1024, help="the members' max_bytes, in MiB (%(default)s)")
    parser.add_argument("--value-bytes", type=int, default=60_000, help="the size of a cached value (%(default)s)")
    parser.add_argument("--folder", type=Path, help="a folder on the disk to use (the temporary folder)")
    parser.add_argument("--json", type=Path, help="write the figures to this file, too")
    options = parser.parse_args()
    configure({}, ":memory:")
    max_bytes, found = options.megabytes * 2**20, {}
    with (
        tempfile.TemporaryDirectory(dir=options.folder) as folder,
        running_cluster(data=folder, max_bytes=max_bytes) as cluster,
    ):
        visitors = Visitors(cluster)
        print("| Step | Seconds | Visits | Errors | Longest wait, s | Elections | All members' snapshots, MiB |")
        print("|---|--:|--:|--:|--:|--:|--:|")
        for title, step in Operator(cluster, Path(folder), max_bytes, options.value_bytes).steps().items():
            found[title] = visitors.visit_during(step)
            print(f"| {title} | {' | '.join(map(str, found[title].values()))} |", flush=True)
        stored = visitors.sessions.get("visits")
    print(f"\n{visitors.counted} increments were acknowledged, and {stored} stored.")
    if options.json:
        options.json.write_text(json.dumps(found, indent=1))
    return int(stored != visitors.counted or any(figures["errors"] for figures in found.values()))


if __name__ == "__main__":
    sys.exit(main())
