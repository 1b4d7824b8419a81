"""Compare a node's listener for Redis' clients with Redis itself, in one interleaved run of ``redis-benchmark``.

    python benchmarks/redis_protocol.py
    python benchmarks/redis_protocol.py --quick --json out.json

Both serve 20 clients on the loopback interface, one request at a time and in pipelines of 16, with values of 100 bytes. Neither
waits for a disk. Rounds take turns, and medians of the rounds are shown. Read ratios: the figures depend on the machine.
"""

import argparse
import csv
import json
import subprocess
import sys
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import median

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from benchmarks.peers import redis_server
from benchmarks.servers import Workspace
from django_keyspace.testing import running_node

COMMANDS = ("get", "set", "incr")
PIPELINES = (1, 16)
Figures = dict[tuple[str, int], list[float]]


def measure(port: int, requests: int, pipeline: int) -> dict[str, float]:
    """Return requests per second by command."""
    command = ["redis-benchmark", "-p", str(port), "-n", str(requests), "-c", "20", "-d", "100", "-r", "1000", "--csv"]
    command += ["-P", str(pipeline), "-t", ",".join(COMMANDS)]
    found = subprocess.run(command, capture_output=True, text=True, timeout=300, check=True)
    return {row["test"].lower(): float(row["rps"]) for row in csv.DictReader(found.stdout.splitlines())}


def run(rounds: int, requests: int) -> dict[str, Figures]:
    """Return requests per second by server, command and depth of the pipeline: one figure for each round."""
    figures: dict[str, Figures] = {"node": defaultdict(list), "redis": defaultdict(list)}
    with Workspace() as workspace, running_node(redis="127.0.0.1:0", redis_evictable=True) as node:
        port = node.facts["redis"].rpartition(":")[2].partition("/")[0]
        ports = {"node": int(port), "redis": redis_server(workspace, "redis").port}
        for number in range(rounds):
            for server in sorted(ports, reverse=bool(number % 2)):
                for pipeline in PIPELINES:
                    for name, per_s in measure(ports[server], requests, pipeline).items():
                        figures[server][name, pipeline].append(per_s)
    return figures


def main(arguments: Sequence[str] | None = None) -> int:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="one short round: does everything run?")
    parser.add_argument("--rounds", type=int, default=5, help="how often each server has its turn (%(default)s)")
    parser.add_argument("--json", type=Path, help="write all figures to this file")
    options = parser.parse_args(arguments)
    figures = run(1, 1_000) if options.quick else run(options.rounds, 50_000)
    print(f"{'command':<8} {'pipeline':>8} {'node/s':>10} {'redis/s':>10} {'ratio':>6}")
    rows = []
    for (name, pipeline), ours in figures["node"].items():
        node, redis = median(ours), median(figures["redis"][name, pipeline])
        rows.append({"command": name, "pipeline": pipeline, "node": node, "redis": redis})
        print(f"{name:<8} {pipeline:>8} {node:>10,.0f} {redis:>10,.0f} {node / redis:>6.2f}")
    if options.json:
        options.json.write_text(json.dumps(rows, indent=2))
    return 0


if __name__ == "__main__":
    sys.exit(main())
