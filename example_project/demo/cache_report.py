"""What the cache holds and how it fares, for the page /cache/."""

from dataclasses import dataclass
from datetime import timedelta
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
    """How many keys a family has."""

    family: Family
    keys: int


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
    families = [FamilyCount(family, cache.count(prefix=family.prefix)) for family in FAMILIES]
    keys_total = cache.count()
    lookups = counters["hits"] + counters["misses"]
    slowest = slowest_renders()
    shown = next((f for f in FAMILIES if f.slug == family_slug and f.keys_are_public), None)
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
        other_keys=max(0, keys_total - sum(line.keys for line in families)),
        slowest=slowest,
        cold_ms_max=max((page.cold_ms for page in slowest), default=1.0),
        shown=shown,
        keys=_key_lines(shown) if shown else [],
        visitors_today=visitors.visitors_since(timedelta(days=1)),
    )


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


def _key_lines(family: Family) -> list[KeyLine]:
    keys = cache.list_keys(prefix=family.prefix, count=KEYS_SHOWN_MAX)
    return [KeyLine(key, cache.ttl(key)) for key in keys]
