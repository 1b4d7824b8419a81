"""How much processor time a call takes, of the client and of its servers together, beside other caches.

``python benchmarks/processor_time.py`` gives each subject turns on one processor, each turn in new processes. So neither other
work of the machine counts, nor the time in which a second processor wakes. It runs on Linux only.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

if __name__ == "__main__":  # a turn is told where its package lies
    sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks import floors
from benchmarks.forms import ROOT, VALUE, installed, used_ns, works
from benchmarks.servers import Workspace

KEYSPACE = "django_keyspace.backend.KeyspaceCache"
LOCMEM = "django.core.cache.backends.locmem.LocMemCache"
PYLIBMC = "django.core.cache.backends.memcached.PyLibMCCache"
RECORDS = {"few": 10_000, "many": 1_000_000}
CALLS = {"get": 40_000, "set": 20_000, "get_many (100)": 1_000, "set_many (100)": 1_000}
CALLS_OF_CLUSTERS = 1_000
RIVALS = {"folder": "locmem", "node": "memcached", "many": "few", "cluster": "etcd"}
FLOORS = {"folder": "bare-folder", "node": "bare-node", "cluster": "bare-cluster"}
"""The least that these can take, as ``floors.py`` has it."""
CLUSTERS = ("cluster", "etcd", "bare-cluster")
NAMES = {
    "folder": "a folder",
    "locmem": "LocMemCache",
    "node": "a node over TCP",
    "memcached": "PyLibMC and memcached",
    "many": "a folder with 1,000,000 records",
    "few": "one with 10,000",
    "cluster": "three nodes",
    "etcd": "three members of etcd",
}


def time_of(work: Callable[[int], Any], calls: int, processes: list[int]) -> float:
    """µs of processor time that some processes take for a call, after a tenth of the calls as a warm-up."""
    for number in range(calls // 10):
        work(number)
    before = sum(map(used_ns, processes))
    for number in range(calls):
        work(number)
    return (sum(map(used_ns, processes)) - before) / calls / 1_000


@contextmanager
def cache_of(subject: str, stores: Path) -> Iterator[tuple[dict[str, Any], list[int]]]:
    """The settings of a cache, and the processes that work for it."""
    from django_keyspace.testing import running_node

    with ExitStack() as stack:
        if subject == "locmem":
            yield {"BACKEND": LOCMEM, "OPTIONS": {"MAX_ENTRIES": 10**9}}, []
        elif subject == "folder":
            yield {"BACKEND": KEYSPACE, "LOCATION": stack.enter_context(tempfile.TemporaryDirectory())}, []
        elif subject == "node":
            node = stack.enter_context(running_node())
            yield {"BACKEND": KEYSPACE, "LOCATION": node.location}, [node.pid]
        elif subject == "memcached":
            user = ["-u", "nobody"] if os.geteuid() == 0 else []
            server = stack.enter_context(Workspace()).start_server(
                "memcached", lambda port: ["memcached", "-l", "127.0.0.1", "-p", str(port), "-t", "1", *user]
            )
            yield {"BACKEND": PYLIBMC, "LOCATION": f"127.0.0.1:{server.port}"}, [server.process.pid]
        elif subject == "bare-folder":
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            yield {"BACKEND": "benchmarks.floors.Folder", "LOCATION": folder}, []
        elif subject == "bare-node":
            address, pids = floors.start(stack.enter_context(Workspace()))
            yield {"BACKEND": "benchmarks.floors.Client", "LOCATION": address}, pids
        else:
            yield {"BACKEND": KEYSPACE, "LOCATION": str(stores / subject), "OPTIONS": {"max_bytes": 2**31}}, []


@contextmanager
def cluster_of(subject: str) -> Iterator[tuple[Any, list[int]]]:
    """A client of three members, and their processes."""
    from benchmarks.cluster_clients import make_client
    from benchmarks.cluster_subjects import Etcd, Keyspace

    with Workspace() as workspace:
        if subject == "bare-cluster":
            address, pids = floors.start(workspace, members=3)
            yield floors.Client(address, {}), pids
            return
        members = Keyspace(workspace) if subject == "cluster" else Etcd(workspace)
        client = make_client(members.spec)
        try:
            yield client, members.pids()
        finally:
            client.close()
            members.close()


def cluster_turn(subject: str) -> dict[str, float]:
    """What single calls take with three members."""
    with cluster_of(subject) as (client, members):
        processes, value = [os.getpid(), *members], VALUE.encode()
        keys = [b"key%d" % number for number in range(1_000)]
        return {
            "set": time_of(lambda number: client.set(keys[number % 1_000], value), CALLS_OF_CLUSTERS, processes),
            "get": time_of(lambda number: client.get(keys[number % 1_000]), CALLS_OF_CLUSTERS, processes),
        }


def turn(subject: str, stores: Path) -> dict[str, float]:
    """µs of processor time for each kind of call. For a process of its own."""
    from benchmarks.django_setup import configure

    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    with cache_of(subject, stores) as (settings, servers), tempfile.TemporaryDirectory() as folder:
        configure({"default": settings}, Path(folder, "database"))
        if subject in CLUSTERS:
            return cluster_turn(subject)
        from django.core.cache import caches

        cache, processes = caches["default"], [os.getpid(), *servers]
        if subject in RECORDS:
            keys = [f"record{number}" for number in random.Random(1).choices(range(RECORDS[subject]), k=CALLS["set"])]
            return {"set": time_of(lambda number: cache.set(keys[number], VALUE), CALLS["set"], processes)}
        cache.set_many({f"key{number}": VALUE for number in range(1_000)})
        return {name: time_of(work, CALLS[name], processes) for name, work in works(cache).items() if name in CALLS}


def fill(stores: Path) -> None:
    """Make the stores of :data:`RECORDS`."""
    from benchmarks.django_setup import add_alias, configure

    configure({}, stores / "database")
    from django.core.cache import caches

    for name, records in RECORDS.items():
        add_alias(name, {"BACKEND": KEYSPACE, "LOCATION": str(stores / name), "OPTIONS": {"max_bytes": 2**31}})
        for start in range(0, records, 10_000):
            caches[name].set_many({f"record{number}": VALUE for number in range(start, start + 10_000)})


def start_turn(subject: str, stores: Path, package: str) -> dict[str, float]:
    """Have a process of its own take a turn, with the package that lies in a folder."""
    code = (
        "import json, pathlib, sys; from benchmarks.processor_time import turn; "
        "print(json.dumps(turn(sys.argv[1], pathlib.Path(sys.argv[2]))))"
    )
    command = [sys.executable, "-P", "-c", code, subject, str(stores)]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([package, str(ROOT)])}
    done = subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE, text=True)
    figures: dict[str, float] = json.loads(done.stdout.splitlines()[-1])
    return figures


def compare(subject: str, rounds: int, stores: Path, compiled: str | None) -> Iterator[str]:
    """Yield the rows of a subject. It takes turns with its rival, its compiled form and its floor."""
    rival, source = RIVALS[subject], str(ROOT)
    turns = {"rival": (rival, source), "source": (subject, source)}
    if subject in FLOORS:
        turns["floor"] = FLOORS[subject], source
        if compiled is not None:
            turns["compiled"] = subject, compiled
    found: dict[str, list[dict[str, float]]] = {column: [] for column in turns}
    for number in range(rounds):
        for column, (name, package) in reversed(turns.items()) if number % 2 else turns.items():
            found[column].append(start_turn(name, stores, package))

    def time_us(column: str, call: str) -> str:
        return f"{statistics.median(one[call] for one in found[column]):,.1f}"

    def ratio(column: str, call: str) -> str:
        if column not in found:
            return ""
        pairs = zip(found[column], found["rival"], strict=True)
        return f"{statistics.median(one[call] / other[call] for one, other in pairs):.2f}"

    for call in found["source"][0]:
        cells = [f"{NAMES[subject]}: {call}", time_us("source", call), NAMES[rival], time_us("rival", call)]
        cells += [ratio(column, call) for column in ("source", "compiled", "floor")]
        yield f"| {' | '.join(cells)} |"


def main(arguments: list[str] | None = None) -> int:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0] if __doc__ else None)
    parser.add_argument("--rounds", type=int, default=7, help="turns of each subject (%(default)s)")
    parser.add_argument("--only", default=",".join(RIVALS), help="these comparisons (%(default)s)")
    parser.add_argument("--wheel", type=Path, help="also measure a wheel built with HATCH_BUILD_HOOKS_ENABLE=1")
    options = parser.parse_args(arguments)
    subjects = options.only.split(",")
    if not set(subjects) <= set(RIVALS):
        parser.error(f"--only takes {','.join(RIVALS)}")
    with ExitStack() as stack:
        stores = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        compiled = stack.enter_context(installed(options.wheel)) if options.wheel else None
        print("| | µs | Beside | µs | Ratio | Compiled | Floor |\n|---|---:|---|---:|---:|---:|---:|", flush=True)
        for subject in subjects:
            if subject in RECORDS:
                fill(stores)
            for row in compare(subject, options.rounds, stores, compiled):
                print(row, flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
