"""Measure what tags cost: processor time of reads, writes and invalidations, and the hit ratio of a full cache. Linux only."""

import argparse
import json
import os
import sys
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)

from django.core.cache import caches

from benchmarks import data, hit_ratio, peers
from benchmarks.calls import Calls, time_calls
from benchmarks.django_setup import add_alias, configure
from benchmarks.servers import Workspace

TAGS = [f"shop.product:{number}" for number in range(50)]
FRAGMENT = data.html(4_000)
INVALIDATIONS = 100
"""In a turn, each of another tag. The first one after other work takes about three times as long as the rest."""
TAGS_PER_VALUE = 10

CALLS: Calls = {
    "get": (lambda cache, n: cache.get("plain")[0], 300),
    "get, 5 tags": (lambda cache, n: cache.get("5")[0], 300),
    "get, 50 tags": (lambda cache, n: cache.get("50")[0], 300),
    "set": (lambda cache, n: cache.set("written", FRAGMENT), 100),
    "set, 5 tags": (lambda cache, n: cache.set("written", FRAGMENT, tags=TAGS[:5]), 100),
    "set, a new tag": (lambda cache, n: cache.set("written", FRAGMENT, tags=[f"new{n}"]), 100),
    "invalidate a tag of one value": (lambda cache, n: cache.invalidate_tags(f"one{n}"), INVALIDATIONS),
    "invalidate a tag of 1,000 values": (lambda cache, n: cache.invalidate_tags(f"many{n}"), INVALIDATIONS),
}


def fill(cache: Any, invalidations: int) -> None:
    """Store the values that are read, and two tags for each invalidation: one of one value, and one of 1,000."""
    cache.set("plain", FRAGMENT, None)
    for count in (5, 50):
        cache.set(str(count), FRAGMENT, None, tags=TAGS[:count])
    for first in range(0, invalidations, TAGS_PER_VALUE):
        numbers = range(first, first + TAGS_PER_VALUE)
        cache.set(f"one{first}", 1, None, tags=[f"one{number}" for number in numbers])
        values = {f"many{first}:{place}": 1 for place in range(1_000)}
        cache.set_many(values, None, tags=[f"many{number}" for number in numbers])


def full_hit_ratio(cache: Any, requests: int, tags: int) -> float:
    """Return the hit ratio for popular pages of 1 kB, each with tags that no other page has."""
    contents, hits = hit_ratio.make_contents("random"), 0
    for place, page in enumerate(hit_ratio.requests("popular", requests)):
        if cache.get(f"page:{page}") is None:
            names = [f"shop.product:{page * tags + number}" for number in range(tags)]
            cache.set(f"page:{page}", contents[page : page + hit_ratio.BYTES], None, tags=names)
        elif place >= requests // 4:
            hits += 1
    return hits / (requests - requests // 4)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="folder,node", help="these backends (%(default)s)")
    parser.add_argument("--rounds", type=int, default=15, help="turns of each backend (%(default)s)")
    parser.add_argument("--quick", action="store_true", help="a hundredth of the work, to see that it runs")
    parser.add_argument("--json", type=Path, help="write the figures to this file, too")
    options = parser.parse_args()
    names, share = peers.chosen(parser, options.only), 0.01 if options.quick else 1
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    with Workspace() as workspace, peers.running(names, workspace) as running:
        configure({name: peer.settings for name, peer in running.items()}, workspace.path / "unused.sqlite3")
        for name in names:
            fill(caches[name], (options.rounds + 1) * int(INVALIDATIONS * share))
        found = time_calls(CALLS, running, options.rounds, share)
        ratios = {}
        for count in (0, 5):
            entry = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "OPTIONS": {"max_bytes": 8_000_000}}
            add_alias(f"full{count}", entry | {"LOCATION": workspace.folder(f"full{count}")})
            ratios[f"{count} tags"] = full_hit_ratio(caches[f"full{count}"], int(100_000 * share), count)
        for name in (*names, "full0", "full5"):
            caches[name].shutdown()
    print(f"| µs | {' | '.join(peers.TITLES[name] for name in names)} |\n|---|{'---:|' * len(names)}")
    for title, row in found.items():
        print(f"| {title} | {' | '.join(f'{figure:,.1f}' for figure in row.values())} |")
    print(
        "Hit ratio of a full cache of 8 MB:", ", ".join(f"{ratio:.3f} with {title}" for title, ratio in ratios.items())
    )
    if options.json:
        options.json.write_text(json.dumps(found | {"hit ratio": ratios}, indent=1))


if __name__ == "__main__":
    main()
