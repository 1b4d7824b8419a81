"""A view counter, a most-read list and a rate limit, followed by the views that use them."""

import math
import platform
import sys
from collections import Counter

from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.utils import timezone
from django.views.decorators.cache import cache_control, cache_page
from django.views.decorators.http import require_safe

from django_keyspace.cache import cache
from reader import catalogue, names, rendering, tips, visitors

SEARCH_LENGTH_MAX = 60
PYTHON_FACTS_TIMEOUT_S = 60


def count_view(name: str) -> int:
    """Add one view and return the total. The increment is atomic across processes."""
    return cache.incr(f"views:{name}", default=0, timeout=None)


def get_most_read(limit: int = 8) -> list[tuple[str, int]]:
    """Return (name, views) pairs, highest first. This reads every counter, so cache it on busy pages."""
    counts = cache.get_many(cache.iter_keys("views:*"))
    ranked = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
    return [(key.removeprefix("views:"), views) for key, views in ranked[:limit]]


def check_rate_limit(request: HttpRequest, per_minute: int) -> int:
    """Count a search. Return 0 if it is allowed, or else the seconds to wait."""
    # Behind a proxy, use the client address that the proxy reports.
    key = f"limit:search:{request.META['REMOTE_ADDR']}"
    # The timeout applies only to a new key, so later searches don't extend it.
    if cache.incr(key, default=0, timeout=60) <= per_minute:
        return 0
    return math.ceil(cache.ttl(key) or 1)


@require_safe
def index(request: HttpRequest) -> HttpResponse:
    """Show the module list or the search results."""
    text = request.GET.get("q", "").strip()[:SEARCH_LENGTH_MAX]
    context = {
        "q": text,
        "recent": visitors.recently_read(request),
        # The template calls this function only if its fragment isn't cached.
        "most_read": get_most_read,
    }
    if text:
        wait_s = check_rate_limit(request, settings.READER["searches_per_minute"])
        if wait_s:
            return _too_many_searches(request, wait_s)
        context["found"] = catalogue.search(catalogue.all_modules(), catalogue.all_inner_names(), text)
        # A misspelled name may occur inside another, as "emal" does in "tracemalloc".
        found_names = [module.name for module in context["found"]]
        if not any(f".{text}".lower() in f".{name}".lower() for name in found_names):
            context["similar"] = [name for name in names.did_you_mean(text) if name not in found_names]
    else:
        # Also a function, so a cached fragment saves loading the catalogue.
        context["groups"] = lambda: catalogue.grouped(catalogue.all_modules())
    return render(request, "reader/index.html", context)


@require_safe
def module(request: HttpRequest, name: str) -> HttpResponse:
    """Show a module's documentation and count the view."""
    try:
        page = rendering.get_page(name)
    except rendering.ModuleNotFound:
        return render(request, "reader/not_found.html", {"similar": names.did_you_mean(name)}, status=404)
    except rendering.RenderFailed as error:
        return render(request, "reader/module_failed.html", {"name": name, "reason": str(error)})
    except rendering.RenderBusy:
        response = render(request, "reader/busy.html", {"name": name}, status=503)
        response["Retry-After"] = "5"
        return response
    if request.method == "GET":
        views = count_view(name)
        visitors.record_read(request, name)
    else:  # A HEAD request doesn't count as a view.
        views = cache.get(f"views:{name}", 0)
    context = {
        "name": name,
        "page": page,
        "views": views,
        "tip": tips.get_tip(name),
        "recent": [other for other in visitors.recently_read(request) if other != name],
        "crumbs": _breadcrumbs(name),
    }
    response = render(request, "reader/module.html", context)
    response["X-Page-Cache"] = "hit" if page.is_hit else "miss"
    response["Server-Timing"] = f"page;dur={page.cost_ms:.3f}"
    return response


@require_safe
def most_read(request: HttpRequest) -> HttpResponse:
    """Show the most-read modules."""
    reads = get_most_read(limit=50)
    context = {"reads": reads, "views_max": reads[0][1] if reads else 1}
    return render(request, "reader/most_read.html", context)


@require_safe
@cache_control(max_age=0)  # a browser's own copy could not be invalidated
@cache_page(PYTHON_FACTS_TIMEOUT_S)
def python_facts(request: HttpRequest) -> HttpResponse:
    """Facts about this Python. Django's ``cache_page`` keeps the whole response for a minute."""
    context = {
        "made_at": timezone.now(),
        "timeout_s": PYTHON_FACTS_TIMEOUT_S,
        "version": sys.version,
        "implementation": platform.python_implementation(),
        "system": f"{platform.system()} {platform.machine()}",
        "origins": Counter(sorted(entry.origin or "unknown" for entry in catalogue.all_modules())).most_common(),
    }
    return render(request, "reader/python_facts.html", context)


def not_found(request: HttpRequest, exception: Exception | None) -> HttpResponse:
    """Show the 404 page."""
    return render(request, "reader/not_found.html", status=404)


def _breadcrumbs(name: str) -> list[dict[str, str]]:
    """Return the packages around a module and the module itself, outermost first."""
    parts = name.split(".")
    return [{"label": part, "name": ".".join(parts[: place + 1])} for place, part in enumerate(parts)]


def _too_many_searches(request: HttpRequest, wait_s: int) -> HttpResponse:
    response = render(request, "reader/too_many.html", {"wait_s": wait_s}, status=429)
    response["Retry-After"] = str(wait_s)
    return response
