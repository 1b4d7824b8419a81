"""Measure how long keyspace_backup takes for a folder of small values, beside Redis' SAVE of the same values."""

import argparse
import io
import json
import os
import statistics
import sys
import timeit
from collections.abc import Callable
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

import redis
from django.core.management import call_command

from benchmarks.django_setup import configure
from benchmarks.peers import redis_server
from benchmarks.servers import Workspace
from django_keyspace.cache import cache
from django_keyspace.management.commands.keyspace_backup import Command

TIMEOUT_S = 86_400
BATCH_KEYS = 5_000


def fill(client: redis.Redis, keys: int) -> None:
    """Store the same values of 100 bytes in the cache and in Redis."""
    for first in range(0, keys, BATCH_KEYS):
        values = {f"key:{number}": os.urandom(50).hex() for number in range(first, min(first + BATCH_KEYS, keys))}
        cache.set_many(values, TIMEOUT_S)
        with client.pipeline(transaction=False) as pipeline:
            for key, value in values.items():
                pipeline.set(cache.make_key(key), value, ex=TIMEOUT_S)
            pipeline.execute()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="turns of each (%(default)s)")
    parser.add_argument("--keys", type=int, default=2_000_000, help="keys in the store (%(default)s)")
    parser.add_argument("--json", type=Path, help="write the figures to this file, too")
    options = parser.parse_args()
    with Workspace() as workspace:
        alias = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": workspace.folder("store")}
        configure({"default": alias}, workspace.path / "unused.sqlite3")
        client = redis.Redis("127.0.0.1", redis_server(workspace, "redis").port, socket_timeout=600)
        fill(client, options.keys)
        calls: dict[str, Callable[[], object]] = {
            "keyspace_backup": lambda: call_command(
                Command(), "--to", str(workspace.path / "backup"), verbosity=0, stdout=io.StringIO()
            ),
            "Redis' SAVE": client.save,
        }
        turns = [
            {name: timeit.timeit(call, "gc.enable()", number=1) for name, call in calls.items()}
            for _ in range(options.rounds)
        ]
        cache.shutdown()
    found = {name: statistics.median(turn[name] for turn in turns) for name in calls}
    for name, seconds in found.items():
        print(f"{name}: {seconds:.1f} s")
    if options.json:
        options.json.write_text(json.dumps(found, indent=1))


if __name__ == "__main__":
    main()
