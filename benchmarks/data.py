"""The keys and values that all backends are given: the same in every process and every run."""

import argparse
import base64
import logging
import pydoc
import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

SEED = 20_240_229


def text(size_bytes: int) -> str:
    """An ASCII string of this size that doesn't compress to nothing, as a run of one letter would."""
    return base64.b64encode(random.Random(SEED).randbytes(size_bytes)).decode()[:size_bytes]


def html(size: int) -> str:
    """Return this many characters of HTML, up to 60,000: the documentation of two standard modules."""
    return "".join(pydoc.html.document(module) for module in (argparse, logging))[:size]


SESSION = {
    "_auth_user_id": "4711",
    "_auth_user_backend": "django.contrib.auth.backends.ModelBackend",
    "_auth_user_hash": text(64),
    "cart": [3, 17],
}
ROWS: dict[str, Any] = {
    f"row{n}": {"id": n, "title": text(60), "price": n * 1.5, "tags": ["a", "b"]} for n in range(20)
}


@dataclass(frozen=True)
class Plan:
    """How much a run does. The quick plan is for trying things out: its figures are rough."""

    rounds: int = 15
    batch_ms: float = 25.0
    sample_count_max: int = 2_000
    key_count: int = 1_000
    mix_seconds: float = 0.4
    process_count: int = 4

    @property
    def batch_ns(self) -> int:
        """How long one backend is measured for in one round."""
        return int(self.batch_ms * 1_000_000)


QUICK = Plan(
    rounds=3,
    batch_ms=4.0,
    sample_count_max=500,
    key_count=100,
    mix_seconds=0.1,
)


def keys(count: int, name: str = "article") -> list[str]:
    """Keys like a site's own, in an order that has nothing to do with the store's."""
    found = [f"bench:{name}:{number}" for number in range(count)]
    random.Random(SEED).shuffle(found)
    return found


def chunks(items: list[str], size: int) -> Iterator[list[str]]:
    """The items in lists of this size; the last may be shorter."""
    for start in range(0, len(items), size):
        yield items[start : start + size]
