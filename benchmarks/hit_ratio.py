"""How often a full cache answers, beside other caches of the same size.

``python benchmarks/hit_ratio.py`` gives each cache the same requests for pages. A miss stores the page, as a site does. The
share of requests that were answered is counted once a quarter of them has filled the caches.

The requests use ``get`` and ``set``. Two further folders get the same requests through ``get_or_set``, without and with a lock.
"""

import argparse
import hashlib
import itertools
import json
import random
import string
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from django.core.cache import caches

from benchmarks import peers
from benchmarks.django_setup import add_alias, configure
from benchmarks.servers import Workspace
from django_keyspace.testing import running_node

PAGES = 100_000
PHASE = 5_000
"""A crawler comes by for so many requests, of four times as many."""
TIMEOUTS_S = (60, 300, 3_600, 86_400, None)
BYTES = 1_000
BYTES_LEAST, BYTES_MOST = 100, 100_000
SESSIONS = 5_000
"""Of the mixed site: the numbers below this are sessions, and the others pages."""
CODE_BYTES, LARGE_BYTES = 20, 8_000
CODE_EVERY, CODE_LATER = 100, 25
"""One request in a hundred makes a code, which is read when 25 further codes were made."""
PATTERNS = {
    "popular": "few pages are popular",
    "crawler": "the same, and a crawler reads others now and then",
    "changing": "the popular pages change four times",
    "sizes": f"popular pages of {BYTES_LEAST} bytes to {BYTES_MOST // 1000} kB",
    "site": "sessions and pages of 4 to 40 kB, with crawlers",
    "codes": "codes that are read once, later, among pages of 8 kB; only the codes count",
    "flood": "pages of 8 kB in a flood of codes that are never read; only the pages count",
}
CODE_PATTERNS = ("codes", "flood")
SUBJECTS = ("folder", "folder-get-or-set", "folder-lock", "node", "redis-lru", "redis-lfu", "memcached")

Render = Callable[[], str | bytes]
Fetch = Callable[[Any, str, Render, int | None], None]


@dataclass(frozen=True)
class Outcome:
    """What one cache did with one pattern: the share of requests answered, processor time in µs per request, and MB taken."""

    pattern: str
    subject: str
    hit_ratio: float
    cpu_us: float
    megabytes: float


def requests(pattern: str, number: int, megabytes: int = 16) -> Iterator[int]:
    """Numbers of pages, the same at each call. From :data:`PAGES` on they are those that only a crawler reads, or codes."""
    draw = random.Random(7)
    if pattern in CODE_PATTERNS:
        yield from _requests_with_codes(pattern, number, (megabytes << 20) // LARGE_BYTES, draw)
        return
    pages = draw.sample(range(PAGES), PAGES)
    weights = list(itertools.accumulate((rank + 1) ** -0.9 for rank in range(PAGES)))
    ranks = draw.choices(range(PAGES), cum_weights=weights, k=number)
    crawled = itertools.count(PAGES)
    for place, rank in enumerate(ranks):
        if (pattern == "crawler" and place // PHASE % 4 == 3) or (pattern == "site" and place % 4 == 3):
            yield next(crawled)
        elif pattern == "site":
            yield rank % SESSIONS if place % 2 == 0 else SESSIONS + rank % 2_000
        elif pattern == "changing":
            yield pages[(rank + place * 5 // number * (PAGES // 20)) % PAGES]
        else:
            yield pages[rank]


def _requests_with_codes(pattern: str, number: int, fitting: int, draw: random.Random) -> Iterator[int]:
    """Equally popular pages: a few more than fit, or in the flood two thirds of what fits, with four codes for each request."""
    codes = itertools.count(PAGES)
    for place in range(number):
        yield draw.randrange(fitting * 11 // 10 if pattern == "codes" else fitting * 2 // 3)
        if pattern == "flood":
            yield from itertools.islice(codes, 4)
        elif place % CODE_EVERY == 0:
            code = next(codes)
            yield from (code, code - CODE_LATER) if code - CODE_LATER >= PAGES else (code,)


def make_contents(kind: str) -> str:
    """Enough text to cut pages from: HTML with words of a small vocabulary, or digits that compress to little more than half."""
    draw = random.Random(7)
    if kind == "random":
        return draw.randbytes(BYTES_MOST).hex()
    words = ["".join(draw.choices(string.ascii_lowercase, k=draw.randint(2, 10))) for _ in range(2_000)]
    weights = [1 / (rank + 1) for rank in range(len(words))]
    lines = (
        f'<li class="entry"><a href="/{line[0]}/">{" ".join(line)}</a></li>\n' for line in _lines(draw, words, weights)
    )
    return "".join(itertools.islice(lines, 2 * BYTES_MOST // 60))


def _lines(draw: random.Random, words: list[str], weights: list[float]) -> Iterator[list[str]]:
    while True:
        yield draw.choices(words, weights, k=9)


def is_session(page: int) -> bool:
    """Return whether a number of the mixed site is a session. Every other request of a crawler starts one."""
    return page < SESSIONS or (page >= PAGES and page % 2 == 0)


def key_of(pattern: str, page: int) -> str:
    """Return a page's key. Those of the mixed site are hashed, as Django's are."""
    if pattern in CODE_PATTERNS and page >= PAGES:
        return "code:" + hashlib.blake2b(b"%d" % page, digest_size=16).hexdigest()
    if pattern != "site":
        return f"page:{page}"
    prefix = "django.contrib.sessions.cache" if is_session(page) else "views.decorators.cache.cache_page..GET."
    return prefix + hashlib.blake2b(b"%d" % page, digest_size=16).hexdigest()


def page_bytes(pattern: str, page: int) -> int:
    """How long a page is: the same at each call."""
    if pattern == "site":
        return 200 if is_session(page) else random.Random(page).randint(4_000, 40_000)
    if pattern in CODE_PATTERNS:
        return LARGE_BYTES if page < PAGES else CODE_BYTES
    if pattern != "sizes":
        return BYTES
    return int(BYTES_LEAST * (BYTES_MOST / BYTES_LEAST) ** random.Random(page).random())


def get_and_set(cache: Any, key: str, render: Render, timeout_s: int | None) -> None:
    if cache.get(key) is not None:
        return
    try:
        cache.set(key, render(), timeout_s)
    except Exception as error:  # memcached refuses values now and then that it has no room for
        if "ALLOCATE" not in str(error):
            raise


def get_or_set(cache: Any, key: str, render: Render, timeout_s: int | None) -> None:
    cache.get_or_set(key, render, timeout_s)


def get_or_set_with_lock(cache: Any, key: str, render: Render, timeout_s: int | None) -> None:
    cache.get_or_set(key, render, timeout_s, lock=True)


FOLDERS = {"folder": get_and_set, "folder-get-or-set": get_or_set, "folder-lock": get_or_set_with_lock}
"""How each folder is asked for a page."""


def measure(
    cache: Any, pattern: str, number: int, contents: str | bytes, megabytes: int = 16, fetch: Fetch = get_and_set
) -> tuple[float, float]:
    """The share of requests that a cache answers, and this process's time for each in µs."""
    asked = found = 0
    pages, newest = list(requests(pattern, number, megabytes)), 0
    if pattern in CODE_PATTERNS:  # incompressible, so that the same number of pages fits into each cache
        contents = random.Random(7).randbytes(BYTES_MOST)
    rendered: list[int] = []

    def render(page: int) -> str | bytes:
        rendered.append(page)
        size = page_bytes(pattern, page)
        start = page * 997 % (len(contents) - size)
        return contents[start : start + size]

    began = time.process_time()
    for place, page in enumerate(pages):
        rendered.clear()
        fetch(cache, key_of(pattern, page), partial(render, page), TIMEOUTS_S[page % len(TIMEOUTS_S)])
        is_there = not rendered
        newest = max(newest, page)
        if place >= len(pages) // 4 and (PAGES <= page < newest if pattern == "codes" else page < PAGES):
            asked += 1
            found += is_there
    return found / asked, (time.process_time() - began) / len(pages) * 1e6


def resident_megabytes(process: int) -> float:
    """Memory of a process."""
    status = Path(f"/proc/{process}/status")
    lines = status.read_text().splitlines() if status.exists() else []
    return next((int(line.split()[1]) / 1000 for line in lines if line.startswith("VmRSS")), 0.0)


def run(subject: str, pattern: str, megabytes: int, number: int, contents: str, workspace: Workspace) -> Outcome:
    """Measure one cache, which is made for it and removed."""
    alias = f"{subject} {pattern}"
    folder = workspace.path / alias
    options = {"max_bytes": megabytes << 20}
    if subject in FOLDERS:
        add_alias(alias, {"BACKEND": peers.KEYSPACE, "LOCATION": str(folder), "OPTIONS": options})
        outcome = measure(caches[alias], pattern, number, contents, megabytes, FOLDERS[subject])
        caches[alias].shutdown()
        taken = sum(file.stat().st_blocks * 512 for file in folder.iterdir()) / 1e6
    elif subject == "node":
        with running_node(**options) as node:
            add_alias(alias, {"BACKEND": peers.KEYSPACE, "LOCATION": node.location})
            cache = caches[alias]
            outcome = measure(cache, pattern, number, contents, megabytes)
            taken = cache.status()["file_bytes"] / 1e6
    else:
        if subject == "memcached":
            server = peers.memcached_server(workspace, alias, megabytes)
        else:
            policy = "allkeys-" + subject.partition("-")[2]
            server = peers.redis_server(workspace, alias, "--maxmemory", f"{megabytes}mb", "--maxmemory-policy", policy)
        place = f"127.0.0.1:{server.port}"
        if subject == "memcached":
            backend = {"BACKEND": "django.core.cache.backends.memcached.PyLibMCCache", "LOCATION": place}
        else:
            backend = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"redis://{place}/0"}
        add_alias(alias, backend)
        outcome = measure(caches[alias], pattern, number, contents, megabytes)
        taken = resident_megabytes(server.process.pid)
        workspace.stop(server)
    return Outcome(pattern, subject, round(outcome[0], 4), round(outcome[1], 1), round(taken, 1))


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0] if __doc__ else None)
    parser.add_argument("--megabytes", type=int, default=16, help="size of each cache (%(default)s)")
    parser.add_argument("--requests", type=int, default=100_000, help="requests for each pattern (%(default)s)")
    parser.add_argument("--values", choices=("text", "random"), default="text", help="text, or digits at random")
    parser.add_argument("--only", default=",".join(SUBJECTS), help="these caches (%(default)s)")
    parser.add_argument("--patterns", default=",".join(PATTERNS), help="these patterns (%(default)s)")
    parser.add_argument("--json", type=Path, help="write the figures to this file, too")
    chosen = parser.parse_args(arguments)
    subjects, patterns = chosen.only.split(","), chosen.patterns.split(",")
    unknown = (set(subjects) - set(SUBJECTS)) | (set(patterns) - set(PATTERNS))
    if unknown:
        parser.error(f"unknown: {', '.join(sorted(unknown))}")
    for subject in list(subjects):
        why = peers.missing(subject.partition("-")[0])
        if why is not None:
            print(f"{subject} is absent: {why}", file=sys.stderr)
            subjects.remove(subject)
    contents, outcomes = make_contents(chosen.values), []
    with Workspace() as workspace:
        configure({}, workspace.path / "unused.sqlite3")
        print(
            f"| {chosen.values}, {chosen.megabytes} MB | {' | '.join(subjects)} |\n|---|{'---:|' * len(subjects)}",
            flush=True,
        )
        for pattern in patterns:
            row = [run(name, pattern, chosen.megabytes, chosen.requests, contents, workspace) for name in subjects]
            outcomes += row
            cells = (f"{each.hit_ratio:.3f} ({each.megabytes:.0f} MB)" for each in row)
            print(f"| {PATTERNS[pattern]} | {' | '.join(cells)} |", flush=True)
    if chosen.json is not None:
        chosen.json.write_text(json.dumps([vars(outcome) for outcome in outcomes], indent=1))


if __name__ == "__main__":
    main()
