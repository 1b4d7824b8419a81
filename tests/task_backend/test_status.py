"""``task_status()``, and what commands and Prometheus make of it."""

import io
import json
import os
import shutil
import subprocess
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches
from django.core.management import call_command
from django.utils import timezone

from django_keyspace.prometheus import StoreCollector
from django_keyspace.task_backend import QueueStatus, ScheduleStatus, run_tasks, task_status
from django_keyspace.task_backend.worker_ids import host_and_pid
from tests.task_backend.conftest import Site
from tests.task_backend.stepping import claim_and_stall, new_runner

type Clock = Callable[[float], None]


def register_worker(queue_names: list[str] | None) -> Any:
    from django_keyspace.task_backend.presence import Presence

    runner = new_runner()
    presence = Presence(runner.options, runner.worker_id, queue_names, 4)
    presence.renew()
    return presence


def stalled_queues() -> list[str]:
    return [name for name, queue in task_status().queues.items() if queue.is_stalled]


def test_the_figures_of_queues_tasks_and_workers(shop: Any, clock: Clock) -> None:
    shop.misbehave.enqueue("raise")
    shop.echo.enqueue()
    run_tasks()
    running = shop.echo.enqueue()
    claim_and_stall()
    started_at = timezone.now()
    for priority in (0, 0, 5):
        shop.echo.using(priority=priority).enqueue()
        shop.echo.using(priority=priority, run_after=timezone.now() + timedelta(days=1)).enqueue()
        clock(10)
    shop.echo.using(backend="second").enqueue()
    presence = register_worker(["default"])
    presence.renew()
    status = task_status()
    assert status.queues == {
        "default": QueueStatus(due=3, deferred=3, running=1, failed=1, wait_seconds=30, workers=1, is_stalled=False),
        "mail": QueueStatus(due=0, deferred=0, running=0, failed=0, wait_seconds=0, workers=0, is_stalled=False),
    }
    assert [(task.id, task.pid, task.started_at) for task in status.running] == [(running.id, os.getpid(), started_at)]
    assert [(worker.pid, worker.concurrency) for worker in status.workers] == [(os.getpid(), 4)]
    assert (task_status("second").queues["default"].due, task_status("second").workers) == (1, ())
    presence.remove()
    assert task_status().workers == ()


def test_ids_of_workers() -> None:
    assert host_and_pid("fe80::1:42:0a1b2c") == ("fe80::1", 42)
    assert host_and_pid("Zx8hVh0cQ2mJ5rT7uYw1bN3kL6pS9dFg") == (None, None)


def test_schedules_have_their_next_runs(site: Site, clock: Clock, settings: Any) -> None:
    pytest.importorskip("cronsim")
    settings.TIME_ZONE = "Europe/Berlin"
    site.configure(schedules={"nightly": {"task": "tests.task_backend.shop.echo", "cron": "@daily"}})
    next_run = datetime(2027, 1, 15, 23, tzinfo=UTC)
    assert task_status().schedules == (ScheduleStatus("nightly", "tests.task_backend.shop.echo", "@daily", next_run),)


def test_a_queue_stalls_when_nothing_moves(site: Site, shop: Any, clock: Clock) -> None:
    for _ in range(3):
        shop.echo.enqueue()
    shop.echo.using(queue_name="mail", run_after=timezone.now() + timedelta(days=1)).enqueue()
    clock(7199)
    assert stalled_queues() == []
    clock(1)
    assert stalled_queues() == ["default"]
    claim_and_stall()
    assert stalled_queues() == []
    clock(7200)
    assert stalled_queues() == ["default"]
    site.configure(stalled_after=None)
    assert stalled_queues() == []


@pytest.mark.parametrize(
    ("worker_queues", "is_running", "expected"),
    [
        ([None], False, []),
        ([["default", "mail"]], False, []),
        ([["default"]], True, ["mail"]),
        ([["default"], ["mail"]], True, ["mail"]),
        ([], True, []),  # --batch, or a worker of 0.20.0, is in the middle of a burst
        ([], False, ["mail"]),
    ],
)
def test_progress_in_another_queue_counts_if_its_worker_may_come(
    shop: Any, clock: Clock, worker_queues: list[Any], is_running: bool, expected: list[str]
) -> None:
    shop.echo.enqueue()
    shop.echo.using(queue_name="mail").enqueue()
    clock(7200)
    if is_running:
        claim_and_stall()
    else:
        list(new_runner(["default"]).run_due_tasks())
    for queue_names in worker_queues:
        register_worker(queue_names)
    assert stalled_queues() == expected


def output_of(*words: str) -> tuple[int, str]:
    """Return the exit code and the output of a command."""
    output = io.StringIO()
    try:
        call_command(*words, stdout=output)
    except SystemExit as error:
        return int(error.code or 0), output.getvalue()
    return 0, output.getvalue()


def test_the_command_names_a_hung_task_and_its_process(site: Site, shop: Any, clock: Clock) -> None:
    caches["default"].set("created", 1)
    hung = shop.note.enqueue("hung")
    shop.echo.enqueue()
    shop.echo.using(queue_name="mail").enqueue()
    claim_and_stall()
    assert output_of("keyspace_status", "--check", "--alias", "records")[0] == 0
    clock(7500)
    register_worker(["default"])
    code, line = output_of("keyspace_status", "--check")
    assert code == 1
    assert f"shop.note (id {hung.id}) has been running for 2 h 5 m in process {os.getpid()} on " in line
    assert "'mail' of TASKS['default'] is stalled, with 1 due task and a wait of 2 h 5 m. No worker serves it" in line
    rows = [row.split() for row in output_of("keyspace_status")[1].splitlines()]
    assert ["default", "1", "0", "1", "0", "2", "h", "5", "m", "1"] in rows
    assert [row[-1] for row in rows if row[1:2] == [hung.id]] == [str(os.getpid())]
    tasks = json.loads(output_of("keyspace_status", "--json", "--alias", "records")[1])["tasks"]["default"]
    assert (tasks["queues"]["mail"]["is_stalled"], tasks["workers"][0]["queue_names"]) == (True, ["default"])
    assert datetime.fromisoformat(tasks["running"][0]["started_at"]) == hung.enqueued_at
    assert "TASKS" not in output_of("keyspace_status", "--alias", "default")[1]


def test_the_command_creates_no_store_for_tasks(site: Site) -> None:
    caches["default"].set("created", 1)
    site.use_store(str(site.folder / "unused"))
    assert "tasks" not in json.loads(output_of("keyspace_status", "--json")[1])
    assert not (site.folder / "unused").exists()


def test_the_collector_has_gauges_for_each_queue(shop: Any, clock: Clock) -> None:
    pytest.importorskip("prometheus_client")
    shop.echo.using(queue_name="mail").enqueue()
    clock(8000)

    def gauges(aliases: list[str] | None) -> dict[str, float]:
        samples = [sample for family in StoreCollector(aliases).collect() for sample in family.samples]
        labels = {"backend": "default", "queue": "mail"}
        return {
            sample.name.removeprefix("keyspace_tasks_"): sample.value for sample in samples if sample.labels == labels
        }

    zeros = dict.fromkeys(["deferred", "running", "failed", "workers"], 0)
    assert gauges(None) == zeros | {"due": 1, "wait_seconds": 8000, "stalled": 1}
    assert gauges(["default"]) == {}


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool comes with Prometheus")
@pytest.mark.parametrize(
    ("gauge", "values", "alert"),
    [
        ("stalled", "0x10 1x10", "KeyspaceTasksStalled"),
        ("stalled", "0x17 1x3", None),
        ("workers", "1x10 0x10", "KeyspaceNoTaskWorker"),
        ("workers", "1x17 0x3", None),  # a restart
        ("workers", "0x21", None),  # cron serves it
    ],
)
def test_an_alert_fires_once_for_all_web_hosts(gauge: str, values: str, alert: str | None, tmp_path: Path) -> None:
    (tmp_path / "alerts.yml").write_text(output_of("keyspace_monitoring", "alerts")[1])
    names = [f'keyspace_tasks_{gauge}{{job="shop",instance="{host}",backend="default",queue="mail"}}' for host in "ab"]
    firing = {
        "expr": 'count by (alertname, queue) (ALERTS{alertstate="firing"})',
        "eval_time": "20m",
        "exp_samples": [{"labels": f'{{alertname="{alert}",queue="mail"}}', "value": 1}] if alert else [],
    }
    series = [{"series": name, "values": values} for name in names]
    case = {"interval": "1m", "input_series": series, "promql_expr_test": [firing]}
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": ["alerts.yml"], "tests": [case]}))
    subprocess.run(["promtool", "test", "rules", "test.yml"], cwd=tmp_path, check=True)
