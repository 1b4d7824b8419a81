"""Jobs that are sent inside ``kv.atomic()``."""

import asyncio
import contextlib
import contextvars
import os

import pytest
from django.core.cache import caches
from django.db import transaction

from django_keyspace import kv
from django_keyspace.backend.celery_writes import RESERVE
from django_keyspace.exceptions import InvalidArgument, NoConnection, NoSpace, NotSupported
from tests.celery_broker.connections import bodies, listen, send
from tests.celery_broker.project import jobs_alias, make_app
from tests.celery_broker.test_outages import trace
from tests.kv.transactions.shop import Abort, Ticket, outside

celery = pytest.importorskip("celery")

either_alias = pytest.mark.parametrize("using", ["jobs", "shop"])


@pytest.fixture
def app(settings, store_folder, tmp_path):
    jobs = jobs_alias(store_folder, max_bytes="1M")
    settings.CACHES = {**settings.CACHES, "jobs": jobs, "shop": jobs_alias(store_folder, max_bytes="1M", database=1)}
    with make_app(tmp_path) as app:
        yield app


def waiting(app):
    with app.connection() as connection:
        return connection.default_channel.queue_declare("celery").message_count


@either_alias
def test_a_job_commits_or_vanishes_with_its_block(app, using):
    with contextlib.suppress(Abort), kv.atomic(using):
        app.tasks["total"].delay([1])
        inherited = contextvars.copy_context()
        raise Abort
    with pytest.raises(InvalidArgument, match="block that has failed"):
        inherited.run(app.tasks["total"].delay, [1])
    with kv.atomic(using):
        app.tasks["total"].delay([2])
        with contextlib.suppress(Abort), kv.atomic(using):
            app.tasks["total"].delay([3])
            raise Abort
        assert waiting(app) == 0
    assert waiting(app) == 1


@either_alias
def test_a_retry_sends_one_job(app, using):
    tickets = Ticket.objects.using(using)
    rivals = [lambda: tickets.create(pk=1)]

    @kv.atomic(using, retry=True)
    def sell():
        tickets.create(pk=tickets.count() + 1)
        app.tasks["total"].delay([1])
        if rivals:
            outside(rivals.pop())

    sell()
    assert (tickets.count(), waiting(app)) == (2, 1)


@either_alias
@pytest.mark.parametrize("handover", ["retry", "replace"])
def test_a_job_that_ends_its_block_by_handing_over_is_not_lost(app, using, handover):
    total = app.tasks["total"]

    @app.task(name="sell", bind=True, shared=False)
    @kv.atomic(using)
    def sell(self):
        Ticket.objects.using(using).create(pk=1)
        total.delay([1])
        if handover == "retry":
            raise self.retry(countdown=0)
        return self.replace(celery.group([total.s([2])], app=app))

    trace(sell)
    assert (Ticket.objects.using(using).count(), waiting(app)) == (0, 1)


@pytest.mark.parametrize("has_rival", [False, True])
def test_the_job_of_a_task_that_begins_during_the_commit_follows_its_outcome(app, has_rival):
    tickets = Ticket.objects.using("jobs")
    called = []

    async def notify():
        app.tasks["total"].delay([1])
        kv.on_commit(lambda: called.append(tickets.count()))

    async def main():
        with contextlib.suppress(kv.Conflict):
            async with kv.atomic("jobs"):
                await tickets.acreate(pk=1)
                if has_rival:
                    outside(lambda: tickets.create(pk=1))
                task = asyncio.create_task(notify())
        await task

    asyncio.run(main())
    assert (waiting(app), called) == ((0, []) if has_rival else (1, [1]))


def test_a_job_is_part_of_the_commit(app):
    seen = []
    with kv.atomic("jobs"):
        kv.on_commit(lambda: seen.append(waiting(app)))
        app.tasks["total"].delay([1])
    assert seen == [1]


def test_a_chord_is_sent_with_the_block(app):
    total = app.tasks["total"]
    with kv.atomic("jobs"):
        celery.chord([total.s([1]), total.s([2])], app=app)(total.s())
        assert waiting(app) == 0
    assert waiting(app) == 2


@pytest.mark.django_db(transaction=True)
def test_a_job_that_waits_for_sql_vanishes_with_its_block(app):
    django_task = pytest.importorskip("celery.contrib.django.task").DjangoTask

    @app.task(name="postponed", base=django_task, shared=False)
    def task():
        pass

    hooks = []
    with transaction.atomic():
        task.delay_on_commit()
        with contextlib.suppress(Abort), kv.atomic("jobs"):
            task.delay_on_commit()
            transaction.on_commit(lambda: hooks.append("the site's"))
            raise Abort
        with kv.atomic("jobs"):
            task.delay_on_commit()
            with contextlib.suppress(Abort), kv.atomic("jobs"):
                task.delay_on_commit()
                raise Abort
        assert waiting(app) == 0
    assert (waiting(app), hooks) == (2, ["the site's"])


@either_alias
def test_a_block_cannot_wait_for_its_job(app, using):
    total = app.tasks["total"]
    with kv.atomic(using):
        for result in (total.delay([1]), celery.group([total.s([1])], app=app).delay()):
            with pytest.raises(NotSupported, match="after the block"):
                result.get(timeout=5)


def test_a_block_leaves_the_reserve_to_the_workers(app):
    jobs = caches["jobs"]
    with kv.atomic("jobs"):
        app.tasks["total"].delay([1])
    with pytest.raises(NoSpace):
        for number in range(1_000):
            jobs.set(f"filler{number}", os.urandom(4_000), None)
    assert jobs.delete(RESERVE)  # as a worker does
    with pytest.raises(NoSpace), kv.atomic("jobs"):
        app.tasks["total"].delay(["x" * 10_000])
    assert waiting(app) == 1


def test_only_a_job_waits_out_an_outage_of_the_commit(app, monkeypatch):
    engine = caches["jobs"]._alias_state.safe_engine
    execute = engine.execute
    failures = []

    def fail_at_first(name, *arguments):
        if name == "atomic" and failures:
            raise failures.pop()
        return execute(name, *arguments)

    @app.task(name="sell", shared=False, ignore_result=True)
    def sell():
        with kv.atomic("jobs"):
            app.tasks["total"].delay([1])
            failures.extend([NoConnection("gone")] * 2)

    monkeypatch.setattr(engine, "execute", fail_at_first)
    assert trace(sell) is None
    with pytest.raises(NoConnection):
        sell.run()
    failures.clear()
    assert waiting(app) == 1


def test_messages_arrive_inside_a_block(app):
    """The replies to ``ping()`` and ``inspect()`` come this way."""
    with app.connection() as connection:
        send(connection, "pong")
        with kv.atomic("jobs"):
            assert bodies(listen(connection)()) == ["pong"]


@pytest.mark.django_db(transaction=True)
def test_a_failed_block_leaves_the_jobs_that_were_postponed_before_it(app):
    django_task = pytest.importorskip("celery.contrib.django.task").DjangoTask

    @app.task(name="postponed", base=django_task, shared=False)
    def task():
        pass

    with transaction.atomic():
        task.delay_on_commit()
        with contextlib.suppress(Abort), kv.atomic("jobs"):
            task.delay_on_commit()
            with transaction.atomic():  # its rollback makes Django rebuild the list of commit hooks
                raise Abort
    assert waiting(app) == 1


@either_alias
@pytest.mark.parametrize("throw", [True, False])
def test_a_block_that_has_handed_over_is_not_repeated(app, using, throw):
    tickets = Ticket.objects.using(using)
    runs = []

    @app.task(name="sell", bind=True, shared=False)
    @kv.atomic(using, retry=True)
    def sell(self):
        runs.append([tickets.filter(pk=pk).exists() for pk in (1, 2)])
        tickets.create(pk=10)
        if len(runs) == 1:
            outside(lambda: tickets.create(pk=1))
        self.retry(countdown=0, throw=throw)

    trace(sell)
    assert (len(runs), waiting(app)) == (1, 1)


def test_many_jobs_of_a_block_write_the_reserve_once(app, monkeypatch):
    from django_keyspace.celery_broker import session

    fillers = []
    monkeypatch.setattr(session, "filler", lambda size_bytes: fillers.append(size_bytes) or b"x")
    with kv.atomic("jobs"):
        with contextlib.suppress(Abort), kv.atomic("jobs"):
            app.tasks["total"].delay([1])
            raise Abort
        fillers.clear()
        for number in range(3):
            app.tasks["total"].delay([number])
    assert (len(fillers), waiting(app), RESERVE in caches["jobs"]) == (1, 3, True)
