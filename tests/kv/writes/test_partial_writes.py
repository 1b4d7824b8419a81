"""A write that stops halfway says how far it has got, and ``update()`` never stores half of a value."""

from typing import Any

import pytest
from django.db import models as f
from django.db.models.query_utils import DeferredAttribute

from django_keyspace import kv
from django_keyspace.exceptions import NoSpace
from django_keyspace.kv.writes import commit_size
from django_keyspace.operations.range_scans import SLICE_KEYS, delete_range

FULL = "The store is full. Nothing was written. Raise max_bytes."


class Amount(DeferredAttribute):
    def __get__(self, obj: Any, cls: Any = None) -> Any:
        return self if obj is None else (vars(obj)["amount"], obj.currency)

    def __set__(self, obj: Any, value: Any) -> None:
        vars(obj)["amount"], obj.currency = value if isinstance(value, tuple) else (value, obj.currency)


class AmountField(f.IntegerField):
    descriptor_class = Amount

    def get_prep_value(self, value: Any) -> Any:
        return value[0] if isinstance(value, tuple) else value


class Title(DeferredAttribute):
    def __set__(self, obj: Any, value: str) -> None:
        vars(obj).update(title=value.strip(), slug=value.lower())


class TitleField(f.TextField):
    descriptor_class = Title


class Offer(kv.Model):
    currency = f.TextField(default="EUR")
    amount = AmountField(default=0)
    slug = f.TextField()
    title = TitleField()

    class Meta:
        app_label = "parts"


@pytest.mark.parametrize("blocks", [0, 2])
@pytest.mark.parametrize("call", ["bulk_create", "bulk_update", "delete"])
def test_an_error_between_parts_counts_the_objects(call: str, blocks: int, monkeypatch: pytest.MonkeyPatch) -> None:
    Offer.objects.create().delete()  # the first write also stores the schema
    offers = [Offer() for _ in range(7)]
    if call != "bulk_create":
        Offer.objects.bulk_create(offers)
    storage, left = Offer._storage(), iter(range(blocks))
    send = storage._send_operation

    def fill_up(name: str, *arguments: Any) -> Any:
        if name == "atomic" and arguments[1][0][0] in ("set_many", "delete_many") and next(left, None) is None:
            raise NoSpace(FULL)
        return send(name, *arguments)

    monkeypatch.setattr(storage, "_send_operation", fill_up)
    monkeypatch.setattr(commit_size, "PART_OBJECTS", 2)
    arguments = {"bulk_create": [offers, 2], "bulk_update": [offers, ["slug"], 2], "delete": []}[call]
    with pytest.raises(NoSpace) as caught:
        getattr(Offer.objects.in_batches(), call)(*arguments)
    partly = "The store is full. Raise max_bytes. Objects of parts.Offer written or deleted before this error: 4."
    assert str(caught.value) == (partly if blocks else FULL)
    if call == "bulk_create":
        assert sum(not offer._state.adding for offer in offers) == Offer.objects.count() == 2 * blocks


def test_an_error_between_slices_counts_the_keys() -> None:
    steps = delete_range(0, b"k", None, False)
    next(steps)
    steps.send((([b"k"] * SLICE_KEYS, True), 1, 0, None))
    steps.send(SLICE_KEYS)
    with pytest.raises(NoSpace, match=r"full\. Raise max_bytes\. Keys deleted before this error: 1,000\.$"):
        steps.throw(NoSpace(FULL))


def test_update_refuses_a_value_whose_second_field_would_stay_behind() -> None:
    Offer.objects.create(amount=(1, "USD"))
    offer = Offer.objects.create(amount=(2, "EUR"))
    for update in (offer.update, Offer.objects.update):
        with pytest.raises(kv.InvalidValue, match="Pass currency to update"):
            update(amount=(5, "USD"))
    assert [each.amount for each in Offer.objects.all()] == [(1, "USD"), (2, "EUR")]
    assert offer.update(amount=(3, "EUR")).amount == (3, "EUR") and offer.update(amount=4).amount == (4, "EUR")
    Offer.objects.update(amount=(5, "USD"), currency="USD", title="New ")  # as in a table, the slug stays
    assert list(Offer.objects.values_list("amount", "currency", "title", "slug")) == [(5, "USD", "New ", "")] * 2
