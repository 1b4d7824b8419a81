"""Measure a cold page, which makes 250 writes to the cache and saves a session, on disks whose syncs take a stated time.

The cache and the sessions share one server, or one cluster. The servers keep their files in memory, and each of their syncs is
delayed, so the result does not depend on this machine's disk. Needs Linux and a C compiler.
"""

import argparse
import shutil
import signal
import sys
import time
import uuid
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from django.core.cache import caches

from benchmarks import peers
from benchmarks.django_setup import configure
from benchmarks.figures import median
from benchmarks.measures import WrongAnswer
from benchmarks.servers import Workspace
from benchmarks.slow_syncs import COMPILER, SlowSyncs

TITLES = {
    "node": "Node",
    "node-commit": "Node, `--durability commit`",
    "cluster": "Three nodes",
    "redis-everysec": "django-redis, `appendfsync everysec`",
    "redis-always": "django-redis, `appendfsync always`",
}
DURABLE = "django_keyspace.backend.DurableCache"
MEMORY = Path("/dev/shm")
WRITES = 250
STATISTIC = {"translated": 812, "total": 1_024, "words": 9_310, "last_author": "ada"}
SESSION = {"_auth_user_id": "41", "_auth_user_hash": "f" * 64, "language": "en"}


class Figures(NamedTuple):
    """The result of a page, or the medians of several."""

    page_ms: float
    save_ms: float
    syncs: float


def start(name: str, workspace: Workspace, stack: ExitStack) -> dict[str, dict[str, Any]]:
    """Start a backend's servers. Returns its aliases for the cache and for the sessions."""
    if name.startswith("redis"):
        policy = name.removeprefix("redis-")
        server = peers.redis_server(workspace, name, "--appendonly", "yes", "--appendfsync", policy)
        cache = {"BACKEND": peers.DJANGO_REDIS, "LOCATION": f"redis://127.0.0.1:{server.port}/0"}
        session_backend = peers.DJANGO_REDIS
    else:
        flags = ["--durability=commit"] if name == "node-commit" else []
        cache = peers.start_nodes(name, workspace, stack, flags=flags).settings
        session_backend = DURABLE
    second_database = cache["LOCATION"].removesuffix("/0") + "/1"
    sessions = {**cache, "BACKEND": session_backend, "LOCATION": second_database}
    return {name: cache, f"{name}-sessions": sessions}


def serve_page(name: str, disk: SlowSyncs) -> Figures:
    """Make the page's writes one after the other, and check that they have arrived."""
    cache = caches[name]
    sessions = caches[f"{name}-sessions"]
    page = uuid.uuid4().hex
    keys = [f"statistic:{page}:{number}" for number in range(WRITES)]

    syncs_before = disk.count()
    began_s = time.perf_counter()
    for key in keys:
        cache.set(key, STATISTIC, 3600)
    filled_s = time.perf_counter()
    sessions.set(f"session:{page}", SESSION, 3600)
    ended_s = time.perf_counter()
    syncs = disk.count() - syncs_before

    if len(cache.get_many(keys)) != WRITES or sessions.get(f"session:{page}") != SESSION:
        raise WrongAnswer(f"{name} lacks some of the page's writes.")
    return Figures(page_ms=(ended_s - began_s) * 1000, save_ms=(ended_s - filled_s) * 1000, syncs=syncs)


def measure(names: list[str], sync_ms: float, rounds: int) -> dict[str, list[Figures]]:
    """Give each backend one page in each round, so that a change in the machine's speed affects all alike."""
    pages: dict[str, list[Figures]] = {name: [] for name in names}
    with Workspace(MEMORY) as workspace, ExitStack() as stack:
        disks = {name: SlowSyncs(workspace.folder(f"{name}-disk"), sync_ms) for name in names}
        aliases = {}
        for name in names:
            with disks[name].for_new_processes():
                aliases |= start(name, workspace, stack)
        configure(aliases, workspace.path / "unused.sqlite3")
        for name in names:
            serve_page(name, disks[name])  # connects and warms up
        order = list(names)
        for _ in range(rounds):
            for name in order:
                pages[name].append(serve_page(name, disks[name]))
            order.reverse()  # no backend always follows the same other one
    return pages


def print_table(pages: dict[str, list[Figures]]) -> None:
    """Print the medians as Markdown."""
    print("| | Page, ms | Of that, the session, ms | Syncs |")
    print("|---|---:|---:|---:|")
    for name, found in pages.items():
        columns = zip(*found, strict=True)
        medians = Figures(*map(median, columns))
        print(f"| {TITLES[name]} | {medians.page_ms:,.0f} | {medians.save_ms:.1f} | {medians.syncs:.0f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default=",".join(TITLES), help="these backends (%(default)s)")
    parser.add_argument("--sync-ms", type=float, default=2, help="how long each sync takes (%(default)s)")
    parser.add_argument("--rounds", type=int, default=15, help="pages of each backend (%(default)s)")
    options = parser.parse_args()
    names = options.only.split(",")
    if unknown := set(names) - set(TITLES):
        parser.error(f"unknown backends: {', '.join(sorted(unknown))}. Choose from {', '.join(TITLES)}.")
    if options.rounds < 1 or options.sync_ms < 0:
        parser.error("--rounds must be at least 1, and --sync-ms at least 0.")
    if sys.platform != "linux" or shutil.which(COMPILER) is None:
        parser.error("this benchmark needs Linux and a C compiler.")
    if reason := peers.missing("redis"):
        print(f"django-redis is left out: {reason}", file=sys.stderr)
        names = [name for name in names if not name.startswith("redis")]
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stops the servers, and removes their files
    print_table(measure(names, options.sync_ms, options.rounds))


if __name__ == "__main__":
    main()
