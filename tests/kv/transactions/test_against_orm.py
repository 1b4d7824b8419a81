"""Generated steps in nested blocks, on a model with constraints, beside the ORM on SQLite."""

import contextlib
import io
import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.core.exceptions import ValidationError
from django.core.management import call_command
from django.db import IntegrityError, connection, models, transaction
from django.db.models import Count, F, Max, Min, Q, Sum

from django_keyspace import kv
from django_keyspace.kv import registry
from tests.kv.seeds import SEEDS
from tests.kv.transactions.shop import Abort

DEPTH_MAX = 3
STATUSES = ["paid", "held", "cancelled"]


def define(base: Any, **options: object) -> Any:
    constraints = [
        models.UniqueConstraint(fields=["seat"], condition=Q(status="paid"), name="one_buyer"),
        models.UniqueConstraint(
            fields=["seat", "refund"], condition=~Q(status__in=["paid", "cancelled"]), name="one_hold"
        ),
        models.CheckConstraint(condition=Q(price__gte=0), name="no_debt", violation_error_code="debt"),
        models.CheckConstraint(condition=Q(refund__lte=F("price")) | Q(status="held"), name="small_refund"),
    ]
    body = {
        "__module__": __name__,
        "Meta": type("Meta", (), {"app_label": "generated", "constraints": constraints, **options}),
        "id": models.IntegerField(primary_key=True),
        "seat": models.IntegerField(db_index=True),
        "code": models.IntegerField(null=True, blank=True, unique=True),
        "status": models.TextField(),
        "price": models.IntegerField(null=True, blank=True),
        "refund": models.IntegerField(null=True, blank=True),
    }
    return type(base)("Order", (base,), body)


TABLE = define(models.Model)


@pytest.fixture
def pair(transactional_db: None, alias: object) -> Iterator[tuple[Any, Any]]:
    with connection.schema_editor() as editor:
        editor.create_model(TABLE)
    # Django's registry has the table's class under the same label.
    ours = define(kv.Model, app_label="generated_objects", timeout=3600)
    yield ours, TABLE
    registry.forget(ours)
    with connection.schema_editor() as editor:
        editor.delete_model(TABLE)


class Program:
    """Runs the steps of one seed, and keeps their results."""

    def __init__(self, model: Any, atomic: Callable[[], Any], seed: int) -> None:
        self.trace: list[object] = []
        self._model = model
        self._objects = model.objects
        self._atomic = atomic
        self._chance = random.Random(seed)

    def run(self, depth: int = 0) -> None:
        for _ in range(self._chance.randrange(3, 10) if depth else 40):
            name, step = self._chance.choice(self._steps(depth))
            try:
                # After an error, Django needs a savepoint. kv.atomic() must go on without one.
                with transaction.atomic() if self._model is TABLE else contextlib.nullcontext():
                    self.trace.append((name, step()))
            except (IntegrityError, Abort) as error:
                self.trace.append((name, "aborted" if isinstance(error, Abort) else "refused"))
        self.trace.append(list(self._objects.order_by("pk").values_list()))

    def _values(self) -> dict[str, object]:
        choose = self._chance.choice
        return {
            "seat": choose(range(5)),
            "code": choose([None, None, *range(12)]),
            "status": choose(STATUSES),
            "price": choose([None, -1, 0, 2, 5, 5, 9]),
            "refund": choose([None, None, 0, 3]),
        }

    def _steps(self, depth: int) -> list[tuple[str, Callable[[], object]]]:
        chance, objects, model = self._chance, self._objects, self._model
        pk, values, other_values = chance.randrange(16), self._values(), self._values()
        field = chance.choice(sorted(values))
        change = {field: values[field]}
        seat = values["seat"]
        conditions = [Q(), Q(seat=seat), Q(seat__lt=seat), Q(pk__lte=pk), Q(code=pk), Q(code__gt=pk), Q(status="paid")]
        matches = objects.filter(chance.choice([*conditions, Q(seat=0) | Q(pk=pk), Q(seat__in=[1, 3], price=5)]))
        order = chance.choice([["pk"], ["-pk"], ["seat", "pk"], ["-seat", "pk"], ["-price", "pk"], ["-code", "-pk"]])
        start = chance.randrange(3)
        fails = chance.random() < 0.3

        def new_objects() -> list[Any]:
            return [model(pk=pk, **values), model(pk=pk + 1, **other_values)]

        def ignore_conflicts() -> int:
            # SQLite would also skip an object that violates a check. Like PostgreSQL, a key-value model raises.
            valid_objects = [model(pk=obj.pk, seat=obj.seat, code=obj.code, status=obj.status) for obj in new_objects()]
            return len(objects.bulk_create(valid_objects, ignore_conflicts=True))

        def save(**arguments: object) -> None:
            if obj := objects.filter(pk=pk).first():
                setattr(obj, field, values[field])
                obj.save(**arguments)

        def nest() -> None:
            with self._atomic():
                if depth < DEPTH_MAX:
                    self.run(depth + 1)
                if fails:
                    raise Abort

        def clean() -> object:
            obj = objects.filter(pk=pk).first() or model(pk=pk)
            vars(obj).update(values)
            try:
                obj.full_clean({field} if fails else None)
            except ValidationError as error:
                errors = error.error_dict.items()
                return sorted((name, each.code or "", each.messages) for name, group in errors for each in group)
            return None

        steps: dict[str, Callable[[], object]] = {
            "save": save,
            "save one field": lambda: save(update_fields=[field]),
            "get_or_create": lambda: objects.get_or_create(pk=pk, defaults=values)[1],
            "update_or_create": lambda: objects.update_or_create(pk=pk, defaults=values)[1],
            "bulk_create": lambda: len(objects.bulk_create(new_objects())),
            "ignore conflicts": ignore_conflicts,
            "bulk_update": lambda: objects.bulk_update(new_objects(), ["price"]),
            "update": lambda: matches.update(**change),
            "discount": lambda: matches.update(price=F("price") - 1),
            "delete": lambda: matches.filter(seat=seat).delete()[0],
            "slice": lambda: list(matches.order_by(*order).values_list()[start : start + 2]),
            "count": lambda: (matches.count(), matches.exists(), matches.aggregate(Sum("price"))),
            "extremes": lambda: matches.aggregate(Min("seat"), Max("code")),
            "groups": lambda: list(matches.values_list("seat").annotate(Count("pk")).order_by("seat")),
            "full_clean": clean,
        }
        frequent_steps = [("create", lambda: objects.create(pk=pk, **values).pk), ("block", nest)]
        return [*steps.items(), *frequent_steps * 3]


@pytest.mark.parametrize("seed", SEEDS)
def test_each_step_agrees_with_sqlite(pair: tuple[Any, Any], seed: int) -> None:
    our_model, their_model = pair
    ours, theirs = Program(our_model, kv.atomic, seed), Program(their_model, transaction.atomic, seed)
    ours.run()
    theirs.run()
    for position, (our_result, their_result) in enumerate(zip(ours.trace, theirs.trace, strict=False)):
        assert our_result == their_result, f"step {position}"
    assert len(ours.trace) == len(theirs.trace)
    output = io.StringIO()
    call_command("keyspace_check_models", our_model._meta.label, stdout=output)
    assert "no problems found" in output.getvalue()
