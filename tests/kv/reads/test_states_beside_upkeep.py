"""Queries stay right, and the data file small, while a busy cache, a backup and a joining member use the same store."""

import contextlib
import io
import itertools
import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import cache
from django.core.management import call_command
from django.db import models as f
from django.db.models import F, Sum

from django_keyspace import kv
from django_keyspace.exceptions import TooStale
from django_keyspace.kv import registry
from django_keyspace.testing import running_cluster
from tests.support.waiting import await_condition

pytestmark = pytest.mark.slow
MIB = 2**20
COUNT = 3000
BACKEND = "django_keyspace.backend.KeyspaceCache"


class Saver(kv.Model):
    balance = f.IntegerField(default=100)

    class Meta:
        app_label = "states"


registry.forget(Saver)
savers: Any = Saver.objects


@contextlib.contextmanager
def busy_site() -> Iterator[Callable[[], None]]:
    """Fill the cache, transfer money and sum it without a pause. Yields a function that waits for a few more sums."""
    savers.bulk_create(Saver(pk=pk) for pk in range(COUNT))
    totals, numbers, chance = [], itertools.count(), random.Random(0)
    is_over = threading.Event()

    def fill() -> None:
        cache.set(f"page:{next(numbers) % 500}", chance.randbytes(4000))

    @kv.atomic(retry=True)
    def transfer() -> None:
        savers.filter(pk=0).update(balance=F("balance") - 1)
        savers.filter(pk=COUNT - 1).update(balance=F("balance") + 1)

    def add_up() -> None:
        with contextlib.suppress(TooStale):
            totals.append(savers.aggregate(total=Sum("balance"))["total"])

    def repeat(step: Callable[[], None]) -> None:
        while not is_over.is_set():
            step()

    def await_sums() -> None:
        wanted = len(totals) + 20
        await_condition(lambda: len(totals) >= wanted or any(loop.done() for loop in loops), 120)

    with ThreadPoolExecutor(4) as pool:
        loops = [pool.submit(repeat, step) for step in (fill, transfer, add_up, add_up)]
        try:
            await_sums()
            yield await_sums
            await_sums()
        finally:
            is_over.set()
        for loop in loops:
            loop.result()
    assert set(totals) == {100 * COUNT}


def largest_file_bytes(folder: Path) -> int:
    return max(path.stat().st_size for path in folder.rglob("data.mdb"))


def test_a_folder(settings: Any, store_folder: Path, tmp_path: Path) -> None:
    options = {"max_bytes": "16M", "model_prefix": ""}
    settings.CACHES = {"default": {"BACKEND": BACKEND, "LOCATION": str(store_folder), "OPTIONS": options}}
    with busy_site():
        call_command("keyspace_backup", "--to", str(tmp_path / "backup"), stdout=io.StringIO())
    assert largest_file_bytes(store_folder) < 32 * MIB


@pytest.mark.node
def test_a_cluster(settings: Any, tmp_path: Path) -> None:
    with running_cluster(data=tmp_path / "nodes", max_bytes="16M", snapshot_entries=200) as cluster:
        options = {"model_prefix": "", "timeout_ms": 30_000}
        settings.CACHES = {"default": {"BACKEND": BACKEND, "LOCATION": cluster.location, "OPTIONS": options}}
        with busy_site() as await_sums:
            call_command("keyspace_backup", "--to", str(tmp_path / "backup"), stdout=io.StringIO())
            cluster.join("n4")
            await_sums()
            cluster.leader().kill()
        assert largest_file_bytes(tmp_path / "nodes") < 32 * MIB
