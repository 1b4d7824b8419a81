"""A new object whose save has an unknown outcome can be found, and is not stored twice."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.db import models as f

from django_keyspace import kv
from django_keyspace.exceptions import NoSpace, UnknownOutcome

pytestmark = pytest.mark.usefixtures("embedded_alias")

Ask = Callable[..., Any]


class Parcel(kv.Model):
    label = f.TextField()

    class Meta:
        app_label = "lost_answers"


@contextlib.contextmanager
def failing_write(
    *, arrives: bool, skipped: int = 0, using: str = "default", error: type[Exception] = UnknownOutcome
) -> Iterator[None]:
    """Expect a block that writes objects to fail, after some that succeed."""
    Parcel.objects.using(using).create().delete()  # the first write also stores the schema
    storage = Parcel._storage(using)
    real_send = storage._send_operation
    successes = iter(range(skipped))

    def send(name: str, *arguments: Any) -> Any:
        if name != "atomic" or next(successes, None) is not None:
            return real_send(name, *arguments)
        if arrives:
            real_send(name, *arguments)
        raise error("No answer.")

    async def asend(name: str, *arguments: Any) -> Any:
        return send(name, *arguments)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(error):
        patch.setattr(storage, "_send_operation", send)
        patch.setattr(storage, "_asend_operation", asend)
        yield


def labels() -> list[str]:
    return list(Parcel.objects.values_list("label", flat=True))


def test_an_object_that_arrived_is_found_and_not_stored_again(ask: Ask) -> None:
    parcel = Parcel(label="books")
    with failing_write(arrives=True):
        ask(parcel, "save")
    with pytest.raises(kv.DuplicateValue):
        ask(parcel, "save")
    ask(parcel, "refresh")
    parcel.label = "maps"
    ask(parcel, "save")
    assert labels() == ["maps"]


def test_an_object_that_never_arrived_is_stored_under_its_id(ask: Ask) -> None:
    parcel = Parcel(label="books")
    with failing_write(arrives=False):
        ask(parcel, "save")
    number = parcel.pk
    with pytest.raises(Parcel.DoesNotExist):
        ask(parcel, "refresh")
    ask(parcel, "save")
    assert list(Parcel.objects.values_list("pk", "label")) == [(number, "books")]


@pytest.mark.parametrize("arrives", [False, True])
@pytest.mark.parametrize("ignore_conflicts", [False, True])
def test_a_bulk_create_can_be_completed(ask: Ask, arrives: bool, ignore_conflicts: bool) -> None:
    parcels = [Parcel(label=label) for label in "abcde"]
    with failing_write(arrives=arrives, skipped=1):
        ask(Parcel.objects.in_batches(), "bulk_create", parcels, batch_size=2, ignore_conflicts=ignore_conflicts)
    assert [parcel._state.adding for parcel in parcels] == [False, False, True, True, True]
    ask(Parcel.objects, "bulk_create", parcels, ignore_conflicts=True)
    assert list(Parcel.objects.values_list("pk", "label")) == [(parcel.pk, parcel.label) for parcel in parcels]


def test_refresh_looks_in_the_alias_of_the_save() -> None:
    Parcel.objects.bulk_create([Parcel(label="unrelated") for _ in range(3)])
    parcel = Parcel(label="books")
    with failing_write(arrives=True, using="other"):
        parcel.save(using="other")
    assert parcel.refresh().label == "books"


def test_a_refused_object_gets_no_id() -> None:
    parcel = Parcel()
    with failing_write(arrives=False, error=NoSpace):
        parcel.save()
    assert parcel.pk is None
