"""An atomic block that is used like ``transaction.atomic()`` gets a warning."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from django_keyspace.backend import KeyspaceCache, batch


@pytest.mark.parametrize("debug", [False, True])
async def test_an_unused_block_is_logged_once(
    store_folder: Path, settings: Any, caplog: pytest.LogCaptureFixture, debug: bool
) -> None:
    cache, settings.DEBUG = KeyspaceCache(str(store_folder), {}), debug
    batch._warn_of_unused_block.cache_clear()
    with cache.atomic() as checks, cache.atomic() as deletes:
        checks.require_absent("order")
        deletes.delete_many([])
    assert "without any calls" not in caplog.text
    async with cache.atomic():
        with cache.atomic():
            cache.decr("stock", default=5)
    assert caplog.text.count("without any calls") == debug
    batch._warn_of_unused_block.cache_clear()
    with pytest.raises(ValueError), cache.atomic():
        cache.decr("missing")
    assert caplog.text.count("without any calls") == 2 * debug
