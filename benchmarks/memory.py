"""Measure the memory of a single node and of three members, while their cache fills and then evicts. Runs on Linux.

A process's own memory is its RssAnon, which the system cannot reclaim. Its mapped files are mostly the store.
The run needs up to fifteen times the store's size on the disk.
"""

import argparse
import os
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from zlib import crc32

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from benchmarks.django_setup import configure
from django_keyspace.backend import KeyspaceCache
from django_keyspace.testing import RunningCluster, RunningNode, running_cluster, running_node

FILLS = 1.5
"""How many times the store's size is written, so that the cache evicts."""
BATCH_BYTES = 256 * 1024
SAMPLE_INTERVAL_S = 0.05
OWN = ("RssAnon",)
MAPPED = ("RssFile", "RssShmem")  # a file on tmpfs counts as shared memory


def largest_mib(nodes: Sequence[RunningNode], fields: tuple[str, ...]) -> int:
    """Return the largest sum that these fields of ``/proc/PID/status`` have among the nodes."""
    sizes_kib = []
    for node in nodes:
        lines = Path(f"/proc/{node.pid}/status").read_text().splitlines()
        sizes_kib.append(sum(int(line.split()[1]) for line in lines if line.startswith(fields)))
    return max(sizes_kib) // 1024


def fill(server: RunningNode | RunningCluster, max_bytes: int, value_bytes: int) -> None:
    """Write values under new keys in random order, and read each of them once."""
    cache = KeyspaceCache(server.location, {"TIMEOUT": 86_400, "OPTIONS": server.options | {"timeout_ms": 120_000}})
    value = os.urandom(value_bytes)
    batch = max(BATCH_BYTES // value_bytes, 1)
    for first in range(0, int(FILLS * max_bytes / value_bytes), batch):
        keys = [f"page:{crc32(number.to_bytes(4)):08x}" for number in range(first, first + batch)]
        cache.set_many(dict.fromkeys(keys, value))
        cache.get_many(keys)


def measure(
    title: str, server: RunningNode | RunningCluster, nodes: Sequence[RunningNode], max_bytes: int, value_bytes: int
) -> None:
    """Fill the server's cache, and print a row of the table."""
    empty_mib = largest_mib(nodes, OWN)
    peak_mib = empty_mib
    with ThreadPoolExecutor(1) as pool:
        filling = pool.submit(fill, server, max_bytes, value_bytes)
        while wait([filling], SAMPLE_INTERVAL_S).not_done:
            peak_mib = max(peak_mib, largest_mib(nodes, OWN))
        filling.result()
    print(f"| {title} | {empty_mib} | {peak_mib} | {largest_mib(nodes, MAPPED)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=256, help="each node's --max-bytes, in MiB (%(default)s)")
    parser.add_argument("--value-bytes", type=int, default=4096, help="the size of a value (%(default)s)")
    parser.add_argument("--folder", type=Path, help="a folder on the disk to use (the temporary folder)")
    options = parser.parse_args()
    max_bytes = options.megabytes * 2**20
    configure({}, ":memory:")
    print("| MiB | Own memory, empty | Own memory, peak | Mapped files, full |\n|---|--:|--:|--:|")
    with (
        tempfile.TemporaryDirectory(dir=options.folder) as folder,
        running_node(data=folder, max_bytes=max_bytes) as node,
    ):
        measure("A single node", node, [node], max_bytes, options.value_bytes)
    with (
        tempfile.TemporaryDirectory(dir=options.folder) as folder,
        running_cluster(3, data=folder, max_bytes=max_bytes) as cluster,
    ):
        measure("A member of three", cluster, list(cluster.nodes.values()), max_bytes, options.value_bytes)


if __name__ == "__main__":
    main()
