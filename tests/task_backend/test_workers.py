"""Real workers, which are stopped, killed and cut off from their stores."""

import os
import signal
from typing import Any

import pytest

from django_keyspace import kv
from django_keyspace.task_backend import WorkerLost
from django_keyspace.testing import running_cluster, running_node
from tests.contract.engines import _running_fleet
from tests.support.waiting import await_condition, has_ended
from tests.task_backend.conftest import Site, status_of
from tests.task_backend.stepping import new_upkeep, stored_tasks

pytestmark = pytest.mark.slow


def await_notes(site: Site, count: int) -> None:
    await_condition(lambda: len(site.notes()) >= count, what="too few tasks have started")


def test_flags_choose_the_tasks_and_failures_are_printed(site: Site, shop: Any) -> None:
    shop.note.using(queue_name="mail").enqueue("mail")
    failed = shop.misbehave.enqueue("interrupt")
    results = [shop.note.enqueue(name) for name in "abc"]
    assert site.start_worker("--queue-name", "default", "--max-tasks", "3").wait(60) == 0
    assert (site.notes(), status_of(failed), status_of(results[2]), results[2].attempts) == (
        ["a", "b"],
        "FAILED",
        "READY",
        0,
    )
    assert "in misbehave" in site.log()
    assert "SUCCESSFUL" not in site.log()
    assert site.start_worker("--batch", "--verbosity", "2").wait(60) == 0
    assert site.notes() == ["a", "b", "mail", "c"]
    assert f"id={results[2].id} path=tests.task_backend.shop.note state=SUCCESSFUL" in site.log()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_lets_the_task_finish(site: Site, shop: Any, number: int) -> None:
    running, waiting = shop.hold.enqueue("go"), shop.note.enqueue("a")
    worker = site.start_worker()
    await_notes(site, 1)
    worker.send_signal(number)
    await_condition(lambda: "stops when its tasks have finished" in site.log())
    os.kill(int(site.notes()[0]), number)  # as a terminal or systemd would, perhaps twice
    os.kill(int(site.notes()[0]), signal.SIGTERM)
    site.release("go-1")
    assert worker.wait(60) == 0
    assert (status_of(running), status_of(waiting), waiting.attempts) == ("SUCCESSFUL", "READY", 0)
    idle_worker = site.start_worker("--interval", "1000")
    site.await_status(waiting, "SUCCESSFUL")
    idle_worker.send_signal(number)
    assert idle_worker.wait(60) == 0


@pytest.mark.parametrize(("concurrency", "status"), [("0", "RUNNING"), ("1", "READY")])
def test_a_second_signal_kills(site: Site, shop: Any, concurrency: str, status: str) -> None:
    result = shop.hold.enqueue("never")
    worker = site.start_worker("--concurrency", concurrency)
    await_notes(site, 1)
    if concurrency == "0":  # it does not say when it has handled the first
        await_condition(lambda: worker.terminate() or worker.poll() is not None)
    else:
        worker.terminate()
        await_condition(lambda: "Another signal kills them" in site.log())
        worker.terminate()
        worker.wait(60)
    assert (worker.returncode, status_of(result)) == (-signal.SIGTERM, status)
    assert has_ended(int(site.notes()[0]))


@pytest.mark.parametrize("concurrency", ["0", "1"])
def test_children_of_a_task_end_as_usual(site: Site, shop: Any, concurrency: str) -> None:
    site.configure(time_limit=1000)
    results = [shop.terminate_child.enqueue(), shop.fork_and_exit.enqueue()]
    assert site.start_worker("--batch", "--concurrency", concurrency).wait(100) == 0
    assert [(status_of(result), result.return_value) for result in results] == [("SUCCESSFUL", -15), ("SUCCESSFUL", 7)]


def test_the_task_of_a_killed_worker_runs_again(site: Site, shop: Any) -> None:
    site.configure(lease=0.3)
    result = shop.kill_worker.enqueue(1)
    assert site.start_worker("--concurrency", "0").wait(60) == -signal.SIGKILL
    site.start_worker("--concurrency", "0")
    site.await_status(result, "SUCCESSFUL")
    assert (result.attempts, result.errors[0].exception_class) == (2, WorkerLost)


def test_a_long_task_keeps_its_lease_while_schedules_fire(site: Site, shop: Any) -> None:
    pytest.importorskip("cronsim")
    site.configure(lease=2, schedules={"tick": {"task": "tests.task_backend.shop.echo", "cron": "* * * * * *"}})
    result = shop.hold.enqueue("go")
    site.start_worker()
    site.start_worker()
    ticks = stored_tasks().filter(path__endswith="echo", status="SUCCESSFUL")
    await_condition(lambda: ticks.count() >= 7)
    site.release("go-1")
    site.await_status(result, "SUCCESSFUL")
    assert (result.attempts, len(site.notes())) == (1, 1)


@pytest.mark.node
def test_workers_wait_out_a_restart_of_their_node(site: Site, shop: Any) -> None:
    with running_node() as node:
        site.use_store(node.location, timeout_ms=300)
        result = shop.chain.enqueue("a", until="go")
        site.start_worker()
        await_notes(site, 1)
        site.use_store(node.location)
        node.kill()
        site.release("go")
        await_condition(lambda: "The worker waits for its store" in site.log())
        node.start()
        await_notes(site, 2)
        site.await_status(result, "SUCCESSFUL")
        assert (site.notes(), result.attempts) == (["a", "after-a"], 1)


@pytest.mark.node
@pytest.mark.parametrize("log", ["bundled", "etcd"])
def test_each_task_runs_once_through_a_failover(site: Site, shop: Any, log: str) -> None:
    (site.folder / "nodes").mkdir()
    with running_cluster() if log == "bundled" else _running_fleet(site.folder / "nodes") as cluster:
        site.use_store(cluster.location, timeout_ms=30_000)
        with kv.atomic(using="records"):
            for number in range(50):
                shop.chain.enqueue(str(number), until="" if number < 10 else "go")
        for _ in range(3):
            site.start_worker()
        await_notes(site, 10)
        leader = cluster.leader()
        site.release("go")
        leader.kill()
        await_condition(lambda: stored_tasks().filter(status="SUCCESSFUL").count() >= 100)
        assert sorted(site.notes()) == sorted(f"{kind}{number}" for kind in ("", "after-") for number in range(50))
        assert 0 < new_upkeep()._history._fill.measure() < 0.5, "the remaining nodes tell how full the store is"
