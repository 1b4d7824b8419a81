"""What the cache holds and how it fares, for the page /cache/."""

from dataclasses import dataclass
from datetime import timedelta
from itertools import batched
from typing import Any

from django.core.cache import cache
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.views.decorators.http import require_POST, require_safe
from reader import rendering, visitors
from reader.catalogue import MODULES_TAG

from demo.place import node_count, shown_location
from django_keyspace.tools.output.tables import size

KEYS_SHOWN_MAX = 100
KEYS_READ_MAX = 5000
KEYS_CHECKED_AT_ONCE = 20
"""Checking a key fetches its value, which may be a whole page."""
SLOWEST_SHOWN = 12


@dataclass(frozen=True, slots=True)
class Family:
    """Keys that start alike, and what they are for."""

    slug: str
    prefix: str
    title: str
    keys_are_public: bool = True


FAMILIES = (
    Family("pages", "page:", "Rendered pages"),
    Family("views", "views:", "View counters"),
    Family("cold", "cold:", "Times without the cache"),
    Family("failed", "failed:", "Modules that fail to import"),
    Family("catalogue", "catalogue", "The module list"),
    Family("fragments", "template.cache.", "Template fragments"),
    Family("cache-page", "views.decorators.cache.", "Responses kept by cache_page"),
    # These keys contain the addresses of visitors.
    Family("limits", "limit:", "Rate limits", keys_are_public=False),
)


@dataclass(frozen=True, slots=True)
class FamilyCount:
    """The keys of a family that have a value, and how many others the store still holds because their tag was invalidated."""

    family: Family
    keys: list[str]
    invalidated: int


@dataclass(frozen=True, slots=True)
class KeyLine:
    """One key and the seconds it has left; None if it stays until it is deleted."""

    key: str
    ttl_s: float | None


@dataclass(frozen=True, slots=True)
class Render:
    """What a page cost to make, and to take from the cache; None if it is no longer cached."""

    name: str
    cold_ms: float
    warm_ms: float | None

    @property
    def gain(self) -> float | None:
        """How many times faster the cache is."""
        return self.cold_ms / self.warm_ms if self.warm_ms else None


@dataclass(frozen=True, slots=True)
class Report:
    """All that the page shows."""

    location: str
    nodes: int
    records: int
    counters: dict[str, int]
    hit_percent: float | None
    size: str
    size_limit: str
    durability: str
    families: list[FamilyCount]
    invalidated_keys: int
    other_keys: int
    slowest: list[Render]
    cold_ms_max: float
    shown: Family | None
    keys: list[KeyLine]
    visitors_today: int


def build_report(family_slug: str) -> Report:
    """Gather the report; ``family_slug`` names the family whose keys are listed, if any."""
    status: dict[str, Any] = cache.status()
    counters: dict[str, int] = status["counters"]
    families = [count_family(family) for family in FAMILIES]
    invalidated_keys = sum(line.invalidated for line in families)
    keys_in_families = invalidated_keys + sum(len(line.keys) for line in families)
    lookups = counters["hits"] + counters["misses"]
    slowest = slowest_renders()
    shown = next((line for line in families if line.family.slug == family_slug and line.family.keys_are_public), None)
    return Report(
        location=shown_location(),
        nodes=node_count(),
        records=status["records"],
        counters=counters,
        hit_percent=100 * counters["hits"] / lookups if lookups else None,
        size=size(status["used_bytes"]),
        size_limit=size(status["max_bytes"]),
        durability=status["durability"],
        families=families,
        invalidated_keys=invalidated_keys,
        other_keys=max(0, cache.count() - keys_in_families),
        slowest=slowest,
        cold_ms_max=max((page.cold_ms for page in slowest), default=1.0),
        shown=shown.family if shown else None,
        keys=[KeyLine(key, cache.ttl(key)) for key in shown.keys[:KEYS_SHOWN_MAX]] if shown else [],
        visitors_today=visitors.visitors_since(timedelta(days=1)),
    )


def count_family(family: Family) -> FamilyCount:
    """Return a family's keys. Listings still include a value whose tag was invalidated, so each key is checked."""
    stored_keys = cache.list_keys(prefix=family.prefix, count=KEYS_READ_MAX)
    keys = []
    for chunk in batched(stored_keys, KEYS_CHECKED_AT_ONCE, strict=False):
        with cache.batch() as batch:
            replies = {key: batch.has_key(key) for key in chunk}
        keys += [key for key, reply in replies.items() if reply.result]
    return FamilyCount(family, keys, len(stored_keys) - len(keys))


def slowest_renders() -> list[Render]:
    """Return the pages that took longest to make, the slowest first."""
    cold = cache.get_many(cache.list_keys(prefix="cold:", count=KEYS_READ_MAX))
    worst = sorted(cold.items(), key=lambda item: -item[1])[:SLOWEST_SHOWN]
    names = [key.removeprefix("cold:") for key, _ in worst]
    return [Render(name, cold[f"cold:{name}"], _time_read(name)) for name in names]


@require_safe
def cache_report(request: HttpRequest) -> HttpResponse:
    """What the cache holds and how it fares."""
    report = build_report(request.GET.get("keys", ""))
    return render(request, "demo/cache_report.html", {"report": report, "forgot": request.GET.get("forgot")})


@require_POST
def forget_pages(request: HttpRequest) -> HttpResponse:
    """Drop all rendered pages, so that the next visit of each is a cold one again. Counters and sessions stay."""
    cache.invalidate_tags(MODULES_TAG)
    response = redirect("cache")
    response["Location"] += "?forgot=1"
    return response


def _time_read(name: str) -> float | None:
    """Return the milliseconds that reading a page takes now, or None if it isn't cached."""
    page = rendering.get_cached_page(name)
    return page.cost_ms if page else None
