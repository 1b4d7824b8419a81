"""The ``key`` and ``tags`` functions of ``memoize`` get a call's arguments in whichever way they were passed."""

import asyncio
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("args", "kwargs"), [((1, "de"), {}), ((1,), {"language": "de"}), ((), {"number": 1, "language": "de"})]
)
def test_keys_and_tags_follow_all_arguments(
    store_folder: Path, is_async: bool, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> None:
    cache = KeyspaceCache(store_folder, {})
    runs = count(1)
    memoize = cache.memoize(
        prefix="page",
        key=lambda number=0, language="en": (number, language),
        tags=lambda number=0, language="en": [f"page:{number}:{language}"],
    )

    def compute(number: int = 0, language: str = "en") -> int:
        return next(runs)

    async def acompute(number: int = 0, language: str = "en") -> int:
        return next(runs)

    page: Any = memoize(acompute if is_async else compute)

    def call(*args: Any, **kwargs: Any) -> Any:
        result = page(*args, **kwargs)
        return asyncio.run(result) if is_async else result

    assert [call(*args, **kwargs), call(1, "de"), call(1), call()] == [1, 1, 2, 3]
    cache.invalidate_tags("page:1:de")
    assert [call(*args, **kwargs), call(1), call()] == [4, 2, 3]
