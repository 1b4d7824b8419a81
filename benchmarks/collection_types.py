"""Measure the processor time of commands on hashes, sets and sorted sets, at two sizes, beside django-redis.

The method is that of ``calls.py``. Each command runs as a method of the cache, and through ``get_redis_connection()``.
"""

import argparse
import os
import sys
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from django.core.cache import caches

from benchmarks import peers
from benchmarks.calls import Calls, time_calls
from benchmarks.django_setup import configure
from benchmarks.servers import Workspace

PORTION = 10_000
REPETITIONS = 200


def fill(target: Any, size: int) -> None:
    """Make a hash, a set and a sorted set."""
    for start in range(0, size, PORTION):
        names = [f"user:{number}" for number in range(start, min(start + PORTION, size))]
        target.hset(f"hash{size}", mapping=dict.fromkeys(names, 1))
        target.sadd(f"set{size}", *names)
        target.zadd(f"board{size}", {name: score(number) for number, name in enumerate(names, start)})


def score(number: int) -> int:
    """Return a score that is spread evenly."""
    return number * 104_729 % 1_000_003


def calls_at(size: int, target: Any) -> Calls:
    """Return the calls on collections of a size. ``target`` turns a cache into what has the methods."""

    def user(number: int) -> str:
        return f"user:{number * 7_919 % size}"

    def toggle(cache: Any, number: int) -> object:
        method = target(cache).srem if number % 2 else target(cache).sadd
        return method(f"set{size}", user(number // 2) + "x")

    calls = {
        "hset": lambda cache, n: target(cache).hset(f"hash{size}", user(n), n),
        "sadd, srem": toggle,
        "zadd": lambda cache, n: target(cache).zadd(f"board{size}", {user(n): score(n + size)}),
        "top ten": lambda cache, n: target(cache).zrevrange(f"board{size}", 0, 9, withscores=True)[9],
        "zrank": lambda cache, n: target(cache).zrank(f"board{size}", user(n)) + 1,
    }
    return {title: (call, REPETITIONS) for title, call in calls.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="redis,folder,node", help="these backends (%(default)s)")
    parser.add_argument("--rounds", type=int, default=9, help="turns of each backend (%(default)s)")
    parser.add_argument("--quick", action="store_true", help="a hundredth of the work, to see that it runs")
    options = parser.parse_args()
    names, share = peers.chosen(parser, options.only), 0.01 if options.quick else 1
    sizes = (100, int(100_000 * share))
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    with Workspace() as workspace, peers.running(names, workspace) as running:
        settings = {name: dict(peer.settings) for name, peer in running.items()}
        for name in settings.keys() - {"redis"}:
            settings[name]["BACKEND"] = "django_keyspace.backend.DjangoRedisCache"
            # Like the Redis beside it, this is a cache, whose writes wait for no disk.
            settings[name]["OPTIONS"] = {**settings[name].get("OPTIONS", {}), "evictable": True}
        configure(settings, workspace.path / "unused.sqlite3")
        clients = {id(caches[name]): caches[name].client.get_client() for name in names}
        for way, target in (("Cache methods", lambda cache: cache), ("Redis client", lambda cache: clients[id(cache)])):
            found = []
            for size in sizes:
                for name in names:
                    fill(target(caches[name]), size)
                found.append(time_calls(calls_at(size, target), running, options.rounds, share))
            print(
                f"\n| {way}, µs at {sizes[0]:,} / {sizes[1]:,} | {' | '.join(peers.TITLES[name] for name in names)} |"
            )
            print(f"|---|{'---:|' * len(names)}")
            for title in found[0]:
                cells = (" / ".join(f"{figures[title][name]:,.0f}" for figures in found) for name in names)
                print(f"| {title} | {' | '.join(cells)} |", flush=True)
        if "folder" in names:
            caches["folder"].shutdown()


if __name__ == "__main__":
    main()
