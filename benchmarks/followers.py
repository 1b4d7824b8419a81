"""Whether nodes keep up with a log in etcd, and how much processor time they take for it.

``python benchmarks/followers.py`` starts one etcd, a node that leads and some that follow, and writes at a steady rate. Meanwhile
it reads each follower's store as a site on its host would. It counts the processor time of all threads of the followers. That of
the kernel for writing their pages back to the disk is not in it.
"""

import argparse
import json
import os
import random
import statistics
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import cycle, islice
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.cluster_clients import KeyspaceClient
from benchmarks.cluster_subjects import await_
from benchmarks.django_setup import add_alias, configure
from benchmarks.servers import ServerFailed, Workspace, free_port, used_ns
from django_keyspace.testing import RunningCluster, RunningNode, running_cluster

MB = 1_000_000
MEMORY = Path("/dev/shm")
"""Etcd's data lies there if it can: a slow disk would hold up the writes, and have the nodes choose other leaders."""
SETTLE_S = 3.0
NICENESS = 10
"""Of the followers. Etcd and the leader would have hosts of their own, where no write waits behind fifty processes."""
READS_PER_WRITE = 10


class Load:
    """Writes values at a steady rate, some together, and looks before each write how much the next few followers have.

    Arguments:
        address: of the leader.
        caches: one for each follower's store.
        options: of the command line.

    Attributes:
        lags_ms: for each read of the last run: how long ago the oldest write that it lacked was acknowledged.
    """

    def __init__(self, address: str, caches: Sequence[Any], options: argparse.Namespace) -> None:
        self._client = KeyspaceClient([address])
        self._caches = cycle(caches)
        self._random = random.Random(1)
        self._values = [self._random.randbytes(options.value_bytes) for _ in range(100)]
        self._keys = [b"key%d" % number for number in range(options.keys)]
        self._count = min(max(options.write_bytes // options.value_bytes, 1), options.keys)
        self._mb = self._count * options.value_bytes / MB
        self._count_key = caches[0].make_key("writes").encode()
        self._acknowledged_s: list[float] = []
        self.lags_ms: list[float] = []

    def fill(self) -> None:
        """Write each key once."""
        for begin in range(0, len(self._keys), self._count):
            self._write(self._keys[begin : begin + self._count])

    def run(self, rate: float, seconds: float) -> float:
        """Write so many MB per second for so long. Returns: the MB that were written."""
        begin_s, written = time.monotonic(), 0.0
        self.lags_ms = []
        while (passed_s := time.monotonic() - begin_s) < seconds:
            time.sleep(max(written / rate - passed_s, 0))
            self.lags_ms += map(self._lag_ms, islice(self._caches, READS_PER_WRITE))
            self._write(self._random.sample(self._keys, self._count))
            written += self._mb
        return written

    def _write(self, keys: Sequence[bytes]) -> None:
        pairs = [(key, self._random.choice(self._values)) for key in keys]
        self._client.set_many([*pairs, (self._count_key, b"%d" % (len(self._acknowledged_s) + 1))])
        self._acknowledged_s.append(time.monotonic())

    def _lag_ms(self, cache: Any) -> float:
        lacking = self._acknowledged_s[int(cache.get("writes", 0)) :]
        return (time.monotonic() - lacking[0]) * 1_000 if lacking else 0.0

    def close(self) -> None:
        self._client.close()


def cache_beside(node: RunningNode) -> Any:
    """A cache that reads a node's store, however old that is."""
    from django.core.cache import caches

    settings = {
        "BACKEND": "django_keyspace.backend.KeyspaceCache",
        "LOCATION": f"keyspace+unix://{node.data}/node.sock",
        "OPTIONS": {"consistency": "dirty"},
    }
    add_alias(node.node_id, settings)
    return caches[node.node_id]


def lower_priority(node: RunningNode) -> None:
    """Give :data:`NICENESS` to all threads of a node."""
    for thread in Path(f"/proc/{node.pid}/task").iterdir():
        with suppress(ProcessLookupError):
            os.setpriority(os.PRIO_PROCESS, int(thread.name), max(NICENESS, os.nice(0)))


def start_etcd(workspace: Workspace) -> str:
    """Start one member of etcd in a workspace of its own. Returns: the address of a log in it."""
    folder = workspace.folder("etcd")

    def command(port: int) -> Sequence[str]:
        here, there = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{free_port()}"
        return [
            "etcd", "--name", "one", "--data-dir", str(folder / "data"), "--initial-cluster", f"one={there}",
            "--listen-client-urls", here, "--advertise-client-urls", here, "--listen-peer-urls", there,
            "--initial-advertise-peer-urls", there, "--snapshot-count", "5000", "--logger", "zap", "--log-level", "error",
        ]  # fmt: skip

    return f"etcd://127.0.0.1:{workspace.start_server('etcd', command).port}/benchmark"


def measure(options: argparse.Namespace) -> dict[str, Any]:
    """Start everything, and measure."""
    with Workspace(options.folder) as workspace, Workspace(MEMORY if MEMORY.is_dir() else None) as memory:
        configure({}, workspace.folder("site") / "database")
        with running_cluster(options.followers + 1, data=workspace.folder("nodes"), log=start_etcd(memory)) as cluster:
            return measure_nodes(cluster, options)


def measure_nodes(cluster: RunningCluster, options: argparse.Namespace) -> dict[str, Any]:
    """Measure. Raises ServerFailed if another node has begun to lead meanwhile, or the stores differ at the end."""
    leader, followers = cluster.leader(), cluster.followers()

    def have_applied_all() -> bool:
        return len({cluster.ask(name, "node_status")["applied"] for name in cluster.nodes}) == 1

    def used_ms() -> list[float]:
        return [used_ns(node.pid) / 1e6 for node in followers]

    def term() -> int:
        return int(cluster.ask(leader.node_id, "node_status")["term"])

    def local_reads() -> int:
        return sum(cache.status()["replica"]["reads"] for cache in caches)

    caches = [cache_beside(node) for node in followers]
    load = Load(leader.address, caches, options)
    load.fill()
    load.run(options.rate, SETTLE_S)
    await_(have_applied_all)
    for node in followers:
        lower_priority(node)
    first_term, local_before = term(), local_reads()
    time.sleep(SETTLE_S)
    begin_s, before = time.monotonic(), used_ms()
    time.sleep(options.idle_seconds)
    idle_s, idle = time.monotonic() - begin_s, used_ms()
    begin_s = time.monotonic()
    written = load.run(options.rate, options.seconds)
    await_(have_applied_all)
    busy_s, busy = time.monotonic() - begin_s, used_ms()
    load.close()
    if term() != first_term:
        raise ServerFailed("another node began to lead meanwhile: measure again when the machine has less to do")
    if len({cluster.ask(name, "node_digest")[1] for name in cluster.nodes}) != 1:
        raise ServerFailed("the stores of the nodes differ")
    idle_ms = statistics.median((end - begin) / idle_s for begin, end in zip(before, idle, strict=True))
    busy_ms = statistics.median(end - begin for begin, end in zip(idle, busy, strict=True))
    per_mb_ms = (busy_ms - idle_ms * busy_s) / written
    return {
        "followers": options.followers,
        "mb_per_s": round(written / busy_s, 2),
        "idle_ms_per_s": round(idle_ms, 1),
        "ms_per_mb": round(per_mb_ms, 1),
        "cores": round((sum(busy) - sum(idle)) / busy_s / 1_000, 2),
        "lag_ms": round(statistics.median(load.lags_ms)),
        "longest_lag_ms": round(max(load.lags_ms)),
        "local_reads": round((local_reads() - local_before) / len(load.lags_ms), 3),
    }


def main(arguments: list[str] | None = None) -> int:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0] if __doc__ else None)
    parser.add_argument("--followers", type=int, default=1, help="nodes that follow (%(default)s)")
    parser.add_argument("--rate", type=float, default=2.0, help="MB to write per second (%(default)s)")
    parser.add_argument("--seconds", type=float, default=20.0, help="time to write (%(default)s)")
    parser.add_argument("--idle-seconds", type=float, default=10.0, help="time before it without writes (%(default)s)")
    parser.add_argument("--keys", type=int, default=20_000, help="keys that are written (%(default)s)")
    parser.add_argument("--value-bytes", type=int, default=4_000, help="size of a value (%(default)s)")
    parser.add_argument("--write-bytes", type=int, default=100_000, help="bytes written together (%(default)s)")
    parser.add_argument("--folder", type=Path, help="where the stores lie, on the disk that you want to measure")
    parser.add_argument("--json", action="store_true", help="print JSON")
    options = parser.parse_args(arguments)
    try:
        found = measure(options)
    except ServerFailed as error:
        print(error, file=sys.stderr)
        return 1
    if options.json:
        print(json.dumps(found))
        return 0
    print("| followers | MB/s | ms per idle second | ms per MB | cores | lag, ms | longest | share of local reads |")
    print("|---:" * len(found) + "|")
    print("|", " | ".join(map(str, found.values())), "|")
    return 0


if __name__ == "__main__":
    sys.exit(main())
