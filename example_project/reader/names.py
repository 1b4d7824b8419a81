"""Completion and "did you mean" for module names, from one key per top-level module."""

from django.http import HttpRequest, JsonResponse
from django.views.decorators.http import require_safe

from django_keyspace.cache import get_cache
from django_keyspace.exceptions import NotSupported
from reader.catalogue import CATALOGUE_TIMEOUT_S, all_modules, closest_inner_module


@require_safe
def complete(request: HttpRequest) -> JsonResponse:
    """Return the first ten module names that start with the visitor's input."""
    index_names()
    found = get_cache("records").list_key_values(name_key(request.GET.get("q", "")), count=10)
    return JsonResponse({"names": list(found.values())})


def did_you_mean(text: str) -> list[str]:
    """Return the module names within two edits of the text, nearest first. A dotted name is corrected part by part."""
    package, *inner_parts = text.split(".")
    index_names()
    records = get_cache("records")
    try:
        keys = records.match_similar(name_key(package), distance=2, max_keys=5)
    except NotSupported:  # The search extra isn't installed.
        return []
    return [closest_inner_module(name, inner_parts) for name in records.get_many(keys).values()]


def name_key(text: str) -> str:
    """Return the key for a name. It is lowercase, so that searches ignore case."""
    return f"module:{text.strip().lower()[:100]}"


def index_names() -> None:
    """Store the names, unless that was done recently. A durable store holds them, because eviction would leave gaps."""
    records = get_cache("records")
    if "names-indexed" not in records:
        # The names outlive the marker, so an installed module is always found, and a removed one expires.
        records.set_many({name_key(module.name): module.name for module in all_modules()}, 2 * CATALOGUE_TIMEOUT_S)
        records.set("names-indexed", True, CATALOGUE_TIMEOUT_S)
