"""The records of the shop's pages in ``site_app.py``, and the keys that a request uses."""

import random
import secrets
from itertools import accumulate
from typing import Any

from benchmarks import data

SESSIONS, FRAGMENTS, LISTS, LIST_LENGTH = 2_000, 500, 250, 20
SETTINGS = [f"setting:{number}" for number in range(6)]
_TEXT = data.html(4_000 + FRAGMENTS)
RECORDS: dict[str, Any] = {
    **{key: {"enabled": True} for key in SETTINGS},
    **{f"session:{number}": data.SESSION for number in range(SESSIONS)},
    **{f"fragment:{number}": _TEXT[number : number + 4_000] for number in range(FRAGMENTS)},
    **{f"product:{n}": {"id": n, "title": f"Product {n} " * 5, "price": n / 2} for n in range(LISTS * LIST_LENGTH)},
}
_RESULTS = [RECORDS[f"product:{number}"] for number in range(LIST_LENGTH)]
_POPULARITY = {
    count: list(accumulate(1 / rank for rank in range(1, count + 1))) for count in (SESSIONS, FRAGMENTS, LISTS)
}


def _popular(count: int, draws: int = 1) -> list[int]:
    return random.choices(range(count), cum_weights=_POPULARITY[count], k=draws)


def draw_request() -> tuple[list[str], list[str], list[str]]:
    """Return the keys that a request reads one by one, those that it reads together, and those that it writes."""
    session, first = f"session:{_popular(SESSIONS)[0]}", _popular(LISTS)[0] * LIST_LENGTH
    writes = [session] if random.random() < 1 / 20 else []
    if random.random() < 1 / 100:
        writes.append(f"product:{random.randrange(LISTS * LIST_LENGTH)}")
    fragments = [f"fragment:{number}" for number in _popular(FRAGMENTS, 4)]
    return [session, *SETTINGS, *fragments], [f"product:{first + at}" for at in range(LIST_LENGTH)], writes


def draw_search() -> tuple[list[str], str]:
    """Return the keys of a search page's cached fragments, and that of its results. No earlier request had those."""
    fragments = [f"fragment:{number}" for number in _popular(FRAGMENTS, 2)]
    return fragments, f"results:{secrets.token_hex(8)}"


def find_results() -> list[dict[str, Any]]:
    """Return the products that a search has found. This takes almost no time, so that the cache's share shows."""
    return _RESULTS


def render(values: list[Any], products: dict[str, Any]) -> str:
    """Return the page. Raises LookupError if a record was missing."""
    if None in values or len(products) < LIST_LENGTH:
        raise LookupError("A record is missing.")
    return "".join(values[-4:])
