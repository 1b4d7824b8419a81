"""django-model-utils' ``FieldTracker``, which wraps ``save_base`` once the class is prepared."""

from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.db import models
from django.db.models.signals import post_save

from django_keyspace import kv
from django_keyspace.kv.errors import NotSupported
from tests.kv.conftest import Define

model_utils = pytest.importorskip("model_utils")


@pytest.fixture
def worker(define: Define) -> Any:
    """A stored object in which both fields were changed."""
    model = define(
        age=models.IntegerField(default=1), rank=models.IntegerField(default=1), tracker=model_utils.FieldTracker()
    )
    assert model.objects.create().tracker.changed() == {}
    worker = model.objects.get()
    worker.age = worker.rank = 2
    return worker


@pytest.mark.parametrize("is_async", [False, True])
def test_a_save_resets_the_saved_fields_after_its_signals(worker: Any, is_async: bool) -> None:
    seen_by_receiver = []

    def receiver(instance: Any, **kwargs: object) -> None:
        seen_by_receiver.append(instance.tracker.changed())

    post_save.connect(receiver, type(worker))
    save = async_to_sync(worker.asave) if is_async else worker.save
    save(update_fields=["age"])
    assert worker.tracker.changed() == {"rank": 1}
    save()
    assert worker.tracker.changed() == {}
    assert seen_by_receiver == [{"age": 1, "rank": 1}, {"rank": 1}]
    assert type(worker).objects.values_list("age", "rank").get() == (2, 2)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_receiver_that_follows_a_commit_sees_what_its_save_has_changed(worker: Any, is_async: bool) -> None:
    seen_by_receiver = []

    def receiver(instance: Any, **kwargs: object) -> None:
        seen_by_receiver.append(instance.tracker.changed())

    def save_twice() -> None:
        with kv.atomic():
            worker.save()
            assert worker.tracker.changed() == {}
            worker.save()

    async def asave_twice() -> None:
        async with kv.atomic():
            await worker.asave()
            assert worker.tracker.changed() == {}
            await worker.asave()

    post_save.connect(receiver, type(worker))
    (async_to_sync(asave_twice) if is_async else save_twice)()
    assert seen_by_receiver == [{"age": 1, "rank": 1}, {}]
    assert worker.tracker.changed() == {}


def test_a_receiver_that_follows_a_commit_can_save_again(worker: Any) -> None:
    def promote(instance: Any, **kwargs: object) -> None:
        if instance.rank == 2:
            instance.rank = 3
            instance.save(update_fields=["rank"])

    post_save.connect(promote, type(worker))
    with kv.atomic():
        worker.save()
    assert (worker.tracker.previous("rank"), worker.tracker.changed()) == (3, {})


def test_an_async_save_stays_inside_its_transaction(worker: Any) -> None:
    async def save_and_fail() -> None:
        async with kv.atomic():
            await worker.asave()
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        async_to_sync(save_and_fail)()
    assert type(worker).objects.get().age == 1


def test_reloading_resets_the_tracker(worker: Any) -> None:
    async_to_sync(worker.arefresh_from_db)()
    assert (worker.age, worker.tracker.changed()) == (1, {})


def test_save_base_itself_is_still_refused(worker: Any) -> None:
    with pytest.raises(NotSupported):
        worker.save_base()


def test_a_rollback_restores_the_changes(worker: Any) -> None:
    with pytest.raises(ZeroDivisionError), kv.atomic():
        worker.save(update_fields=["age"])
        worker.save(update_fields=["rank"])
        raise ZeroDivisionError
    assert worker.tracker.changed() == {"age": 1, "rank": 1}
