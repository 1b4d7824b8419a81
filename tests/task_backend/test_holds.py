"""A task follows the SQL transaction that enqueues it."""

import contextlib
import logging
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from django.db import IntegrityError, OperationalError, connections, transaction

from django_keyspace import kv
from django_keyspace.backend.tagging.transactions import defer
from django_keyspace.exceptions import NoConnection, UnknownOutcome
from django_keyspace.task_backend import TransactionLost, run_tasks, task_status
from django_keyspace.task_backend.sql_watch import watch_of
from tests.support.waiting import await_condition
from tests.task_backend.conftest import Site, status_of
from tests.task_backend.stepping import intercept, new_upkeep, stored_tasks

pytestmark = pytest.mark.django_db(transaction=True)

type Clock = Callable[[float], None]


def run_elsewhere() -> list[Any]:
    """Run the due tasks as another process would, and return their first arguments."""
    with ThreadPoolExecutor() as executor:
        return [result.args[0] for result in executor.submit(run_tasks).result()]


@contextlib.contextmanager
def failing(block: Any) -> Iterator[None]:
    with pytest.raises(ZeroDivisionError), block:
        yield
        raise ZeroDivisionError


def let_holds_run_out(clock: Clock) -> None:
    for _ in range(2):
        clock(31)
        new_upkeep()._rescue()


def test_a_task_starts_after_the_commit_and_looks_ready_before(shop: Any, signals: list[Any]) -> None:
    attributes = set(vars(connections["default"]))
    with transaction.atomic():
        result = shop.echo.enqueue("a")
        assert (result.status, status_of(result), result.attempts, run_elsewhere()) == ("READY", "READY", 0, [])
        status = task_status()
        assert (status.queues["default"].deferred, status.queues["default"].running, status.running) == (1, 0, ())
    assert (run_elsewhere(), status_of(result), result.attempts) == (["a"], "SUCCESSFUL", 1)
    assert (signals[0], stored_tasks().get().losses) == (("enqueued", "READY"), 0)
    assert set(vars(connections["default"])) == attributes


def test_a_rollback_deletes_its_tasks_without_a_warning(shop: Any, caplog: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr("django_keyspace.kv.access.rollbacks.sandboxes", [])
    with failing(transaction.atomic()), transaction.atomic():
        shop.echo.enqueue("in a savepoint that was released")
    with transaction.atomic():
        shop.echo.enqueue("dry run")
        transaction.set_rollback(True)
    with transaction.atomic():
        shop.echo.enqueue("closed")
        connections["default"].close()
    assert (stored_tasks().count(), caplog.text) == (0, "")


def test_savepoints(shop: Any) -> None:
    with transaction.atomic():
        with failing(transaction.atomic()):
            shop.echo.enqueue("in a savepoint that is older than the watch")
        shop.echo.enqueue("a")
        with failing(transaction.atomic()), transaction.atomic():
            shop.echo.enqueue("nested")
        savepoint = transaction.savepoint_create()
        shop.echo.enqueue("after a manual savepoint")
        transaction.savepoint_rollback(savepoint)
        shop.echo.using(backend="second").enqueue("of another entry")
        shop.echo.enqueue("b")
    assert (run_elsewhere(), len(run_tasks("second")), stored_tasks().count()) == (["a", "b"], 1, 3)


def test_the_release_follows_invalidations_and_precedes_the_sites_hooks(shop: Any) -> None:
    seen = []
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        transaction.on_commit(lambda: seen.append(("hook", run_elsewhere())))
        transaction.on_commit(lambda: 1 / 0)
        shop.echo.enqueue("a")
        defer(connections["default"], ["tag"], lambda names: seen.append(("invalidation", run_elsewhere())))
    assert seen == [("invalidation", []), ("hook", ["a"])]


def test_the_task_of_a_block_waits_for_sql_and_stays_with_its_objects(shop: Any) -> None:
    with failing(transaction.atomic()):
        with failing(transaction.atomic()), kv.atomic(using="records"):
            shop.echo.enqueue("a")
        with failing(kv.atomic(using="records")):
            shop.echo.enqueue("of a failed block")
        assert run_elsewhere() == []
    with kv.atomic(using="records"), transaction.atomic():
        shop.echo.enqueue("b")
    assert run_elsewhere() == ["a", "b"]


def test_a_transaction_ends_inside_a_block_that_fails(shop: Any) -> None:
    sql_block = transaction.atomic()
    sql_block.__enter__()
    shop.echo.enqueue("a")
    with failing(kv.atomic(using="records")):
        sql_block.__exit__(None, None, None)
    assert run_elsewhere() == ["a"]


def test_other_transactions_hold_nothing(site: Site, shop: Any) -> None:
    transaction.set_autocommit(False)
    try:
        with transaction.atomic():
            shop.echo.enqueue("without autocommit")
        transaction.rollback()
    finally:
        transaction.set_autocommit(True)
    site.configure(follows_database=None)
    with failing(transaction.atomic()):
        shop.echo.enqueue("unfollowed")
    assert run_elsewhere() == ["without autocommit", "unfollowed"]


def test_a_dead_process_fails_its_tasks_with_one_error(shop: Any, clock: Clock, caplog: Any) -> None:
    with transaction.atomic():
        results = [shop.echo.enqueue(number) for number in range(3)]
        with kv.atomic(using="records"):
            shop.echo.enqueue("of a block")
        watch_of(connections["default"]).remove()
    let_holds_run_out(clock)
    assert run_elsewhere() == ["of a block"]
    assert [(status_of(result), result.attempts) for result in results] == [("FAILED", 0)] * 3
    assert results[0].errors[0].exception_class is TransactionLost
    [error] = [record for record in caplog.records if record.levelno >= logging.ERROR]
    assert (error.name, f":{os.getpid()}:" in error.message) == ("django.tasks", True)


@pytest.mark.parametrize("commits", [True, False])
def test_a_slow_process_still_settles_its_failed_task(shop: Any, clock: Clock, commits: bool) -> None:
    with transaction.atomic():
        result = shop.echo.enqueue("a")
        let_holds_run_out(clock)
        assert status_of(result) == "FAILED"
        transaction.set_rollback(not commits)
    assert [(task.status, task.errors, task.ttl()) for task in stored_tasks()] == [("READY", [], None)] * commits


@pytest.mark.slow
def test_a_thread_renews_a_hold_for_longer_as_it_ages(site: Site, shop: Any, clock: Clock) -> None:
    site.configure(lease=0.1)
    with transaction.atomic():
        shop.echo.enqueue("a")
        first_end_us = stored_tasks().get().due_us
        await_condition(lambda: stored_tasks().get().due_us > first_end_us + 600_000)


@pytest.mark.parametrize(
    ("error", "is_connection_lost", "expected"),
    [(IntegrityError, False, []), (OperationalError, True, ["FAILED"]), (KeyboardInterrupt, False, ["FAILED"])],
)
def test_a_failed_commit_deletes_tasks_only_if_it_was_refused(
    shop: Any, clock: Clock, monkeypatch: Any, error: type[BaseException], is_connection_lost: bool, expected: list[str]
) -> None:
    def fail() -> None:
        raise error

    with monkeypatch.context() as patch, pytest.raises(error), transaction.atomic():
        shop.echo.enqueue("a")
        for name in ["_commit", "_rollback"] if is_connection_lost else ["_commit"]:
            patch.setattr(connections["default"], name, fail)
    connections["default"].close()
    with transaction.atomic():
        pass  # a later commit says nothing about the task
    let_holds_run_out(clock)
    assert [task.status for task in stored_tasks()] == expected


@pytest.mark.slow
def test_outages_raise_in_the_transaction_and_are_made_up_for_after_it(shop: Any, monkeypatch: Any) -> None:
    errors: list[Exception] = []

    def fail_writes(send: Any, *call: Any) -> Any:
        if call[0] != "atomic" or not errors:
            return send(*call)
        if isinstance(errors[-1], UnknownOutcome):
            send(*call)
        raise errors.pop()

    intercept(monkeypatch, fail_writes)
    with transaction.atomic():
        shop.echo.enqueue("a")
        errors.append(UnknownOutcome("The reply was lost."))
        with pytest.raises(UnknownOutcome):
            shop.echo.enqueue("refused")
        errors += [NoConnection("The node is down.")] * 3
    await_condition(lambda: [task.status for task in stored_tasks()] == ["READY"])
    assert run_elsewhere() == ["a"]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_knows_nothing_of_the_transaction(shop: Any) -> None:
    with transaction.atomic():
        shop.echo.enqueue("parent")
        if not (child_id := os.fork()):
            try:
                shop.echo.enqueue("child")
                connections["default"].connection = None
                connections.close_all()
            finally:
                os._exit(0)
        os.waitpid(child_id, 0)
        assert run_elsewhere() == ["child"]
    assert run_elsewhere() == ["parent"]


def test_a_tests_own_transaction_runs_its_tasks_and_their_successors(site: Site, shop: Any) -> None:
    with failing(transaction.atomic()):
        shop.chain.enqueue("a")
        run_tasks()
    assert site.notes() == ["a", "after-a"]


@pytest.mark.django_db
def test_a_test_case_holds_nothing_but_honours_savepoints(shop: Any, django_capture_on_commit_callbacks: Any) -> None:
    with django_capture_on_commit_callbacks() as callbacks, transaction.atomic():
        shop.echo.enqueue("a")
        with failing(transaction.atomic()):
            shop.echo.enqueue("undone")
    assert (run_elsewhere(), callbacks) == (["a"], [])
