"""Eight processes sell the same seats in ``kv.atomic()`` blocks, while sellers and the leader are killed."""

import contextlib
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import cache

from django_keyspace.exceptions import OUTAGES
from django_keyspace.kv import registry
from django_keyspace.testing import running_cluster
from tests.cluster import seller
from tests.cluster.conftest import SECRET
from tests.support.waiting import await_condition

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="Windows has no clusters")]

ROOT = Path(__file__).parents[2]


def has_at_most(seats_left: int) -> bool:
    with contextlib.suppress(*OUTAGES):
        return bool(cache.get("left") <= seats_left)
    return False


@pytest.mark.parametrize("engine", ["folder", pytest.param("cluster", marks=pytest.mark.node)])
def test_seats_orders_and_counter_match(engine: str, tmp_path: Path, settings: Any) -> None:
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(running_cluster(3, secret=SECRET)) if engine == "cluster" else None
        alias: dict[str, Any] = {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": str(tmp_path / "store")}
        if cluster:
            alias |= {"LOCATION": cluster.location, "OPTIONS": {"secret": SECRET}}
        settings.CACHES = {"default": alias}
        seats, orders = (model.objects for model in seller.define_models())
        for objects in (seats, orders):
            registry.forget(objects.model)
        seats.bulk_create(seats.model(number=number) for number in range(seller.SEAT_COUNT))
        cache.set("left", seller.SEAT_COUNT)

        processes: dict[str, Any] = {}
        for name in (seller.DIES_MIDWAY, *"1234567"):
            command = [sys.executable, "-m", seller.__name__, json.dumps(alias), name]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT)
            processes[name] = stack.enter_context(process)
            stack.callback(process.kill)
        assert {process.stdout.readline() for process in processes.values()} == {"ready\n"}
        victims = {170: processes["7"], 130: cluster.leader() if cluster else processes["6"], 90: processes["5"]}
        for process in processes.values():
            print(file=process.stdin, flush=True)
        for seats_left, victim in victims.items():
            await_condition(lambda: has_at_most(seats_left), wait_s=90)  # noqa: B023 - it is called at once
            victim.kill()
        reported = {(int(line), name) for name, process in processes.items() for line in process.stdout}

        assert [processes[name].wait() for name in (seller.DIES_MIDWAY, *"1234")] == [9, 0, 0, 0, 0]
        sold = sorted(seats.exclude(buyer="").values_list("number", "buyer"))
        assert (len(sold), cache.get("left")) == (seller.SEAT_COUNT, 0)
        assert sorted(orders.values_list("seat", "buyer")) == sold
        assert reported <= set(sold)
