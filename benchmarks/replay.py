"""Measure how long a member takes to start with a long journal, and how much memory it needs. Runs on Linux.

A cluster of one member gets one ``incr`` per log entry, or one large value, and takes no snapshot. It then starts twice: after a
kill, when it only reads the journal, and without its store, as after a power cut, when it also applies all entries again.
"""

import argparse
import io
import os
import sys
import tempfile
import time
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from django.core.management import call_command

from benchmarks.cluster_life import connect
from benchmarks.django_setup import configure
from django_keyspace.management.commands import keyspace_members
from django_keyspace.store.files.folder import STATE_FILE
from django_keyspace.testing import RunningCluster, running_cluster


def restart(title: str, cluster: RunningCluster, *, loses_store: bool = False) -> None:
    """Kill the member, start it, and print the time until it takes a write, and its memory without mapped files."""
    node = cluster.leader()
    last_index = cluster.ask(node.node_id, "node_status")["last_index"]
    node.kill()
    if loses_store:
        for file in node.data.glob(f"store-*/{STATE_FILE}"):
            file.unlink()
    began_s, peak_kib = time.monotonic(), 0
    node.start()
    while True:
        _, _, rest = Path(f"/proc/{node.pid}/status").read_text().partition("RssAnon:")
        peak_kib = max(peak_kib, int(rest.split()[0]))
        if cluster.ask(node.node_id, "node_status", timeout_s=60)["applied"] >= last_index:
            break
        time.sleep(0.1)
    connect(cluster, 0, timeout_ms=60_000).set("started", True)
    print(f"| {title} | {time.monotonic() - began_s:.1f} | {peak_kib // 1024} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=400_000, help="the journal's length (%(default)s)")
    parser.add_argument("--value-bytes", type=int, default=0, help="set values of this size, up to 250 MiB in all")
    parser.add_argument("--folder", type=Path, help="a folder on the disk to use (the temporary folder)")
    options = parser.parse_args()
    if options.entries * options.value_bytes > 250 * 2**20:
        parser.error("The member would take a snapshot. Lower --entries or --value-bytes.")
    configure({}, ":memory:")
    with (
        tempfile.TemporaryDirectory(dir=options.folder) as folder,
        running_cluster(1, data=folder, snapshot_entries=10**9) as cluster,
    ):
        call_command(keyspace_members.Command(), "create", "--location", cluster.location, stdout=io.StringIO())
        print("| Start | Seconds | Memory, MiB |\n|---|--:|--:|")
        restart("With an empty journal", cluster)
        cache, value = connect(cluster, 0, timeout_ms=60_000), os.urandom(options.value_bytes)
        for number in range(options.entries):
            if value:
                cache.set(f"page:{number}", value)
            else:
                cache.incr(f"visits:{number % 1_000}", default=0)
        restart("After a kill", cluster)
        restart("After a power cut", cluster, loses_store=True)


if __name__ == "__main__":
    main()
