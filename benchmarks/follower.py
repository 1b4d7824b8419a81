"""Measure what a continuous backup costs its own process, for folders of several sizes. It needs Linux."""

import argparse
import json
import multiprocessing
import re
import statistics
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from pathlib import Path
from random import Random

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from benchmarks.servers import Workspace
from django_keyspace.store import Store, forget_store, open_store
from django_keyspace.tools.archive.files import Origin
from django_keyspace.tools.archive.session import Session
from django_keyspace.tools.archive.sources import change_source
from django_keyspace.tools.targets import target_from

VALUE_BYTES = 200
BATCH_RECORDS = 5_000
WEEK_MS = 7 * 86_400_000


def write(store: Store, numbers: list[int], random: Random) -> None:
    calls = [
        ("set", 0, b"order:%09d" % number, (1, 0, random.randbytes(VALUE_BYTES)), None, "always") for number in numbers
    ]
    store.write("batch", calls)


def fill(folder: str, records: int) -> None:
    store = open_store(folder)
    for first in range(0, records, BATCH_RECORDS):
        write(store, list(range(first, min(first + BATCH_RECORDS, records))), Random(first))
    forget_store(store)


def own_memory_mb() -> float:
    """Return the process's memory without mapped files, which the kernel can drop."""
    (kilobytes,) = re.findall(r"RssAnon:\s*(\d+)", Path("/proc/self/status").read_text())
    return int(kilobytes) / 1000


def measure(folder: str, archive: str, records: int, rounds: int) -> dict[str, float]:
    """Return processor times in milliseconds, and the memory at the end."""
    random = Random(1)
    store = open_store(folder)
    figures = {"store, MB": store.read("status")["used_bytes"] / 1e6}
    with closing(change_source(target_from({"location": folder}), None)) as source:
        with closing(Session(archive, WEEK_MS, print)) as session:
            session.run_round(source, Origin())
        start_s = time.process_time()
        with closing(Session(archive, WEEK_MS, print)) as session:
            session.run_round(source, Origin())
            figures["restart"] = (time.process_time() - start_s) * 1000
            for writes in (0, 1, 100):
                times_ms = []
                for _ in range(rounds):
                    write(store, random.sample(range(records), writes), random)
                    start_s = time.process_time()
                    session.run_round(source, Origin())
                    times_ms.append((time.process_time() - start_s) * 1000)
                figures[f"round with {writes} writes"] = statistics.median(times_ms)
            figures["memory, MB"] = own_memory_mb()
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=15, help="rounds of each kind (%(default)s)")
    parser.add_argument("--records", type=int, nargs="+", default=[3_000, 30_000, 300_000], help="sizes (%(default)s)")
    parser.add_argument("--json", type=Path, help="write the figures to this file, too")
    options = parser.parse_args()
    results = {}
    # Each step gets a new process, whose memory shows nothing of the earlier ones.
    pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1)
    with Workspace() as workspace, pool:
        for records in options.records:
            folder = str(workspace.path / f"store{records}")
            archive = workspace.path / f"archive{records}"
            archive.mkdir()
            pool.submit(fill, folder, records).result()
            results[records] = pool.submit(measure, folder, str(archive), records, options.rounds).result()
            print(
                f"{records:,} records: " + "; ".join(f"{name}: {value:.1f}" for name, value in results[records].items())
            )
    if options.json:
        options.json.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
