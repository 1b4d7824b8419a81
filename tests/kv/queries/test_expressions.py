"""Combinations of expressions whose results SQLite and PostgreSQL agree on, and the few that need no database to check."""

import datetime
import functools
import io
import itertools
import json
import random
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import pytest
from django.core.management import call_command
from django.core.paginator import Paginator
from django.db import connection, models
from django.db.models import Avg, Count, F, Max, Q, Sum, Value
from django.db.models.fields.json import KT
from django.db.models.functions import Cast, Coalesce, Now, Trunc, TruncDay
from django.db.models.lookups import Exact

from django_keyspace import kv
from tests.kv import chains
from tests.kv.chain_models import KeyValue, Table, TagField, outcome
from tests.kv.conftest import Define

pytestmark = pytest.mark.usefixtures("embedded_alias")
BY_TEXT = "M.objects.values('s')"

STATEMENTS = {
    "operands": [
        "M.objects.values('pk').annotate(x=Sum('price')).filter(x__gte=49.95)",
        "M.objects.annotate(x=Coalesce('fee', 'price')).filter(x__in=[49.95, 19.99])",
        "M.objects.annotate(x=ExpressionWrapper(F('price') + 0, DecimalField(max_digits=9, decimal_places=2))).filter(x=19.99)",
        f"{BY_TEXT}.annotate(x=Max('cents')).filter(x__lte=Decimal('1.00'))",
        f"{BY_TEXT}.annotate(x=Sum('cents', filter=Q(n=7), default=Decimal('2.50')))",
        "M.objects.filter(cents__gte=0.5)",
        "M.objects.annotate(x=RTrim('tag')).filter(x='ab')",
        "M.objects.filter(data__due__in=[date(2024, 1, 1), date(2024, 3, 1), date(2024, 3, 31)])",
    ],
    "groups": [
        "M.objects.values('s', 'on').annotate(x=Count('pk')).values('s').annotate(y=Count('pk'))",
        "M.objects.annotate(x=Count('pk')).values('s').annotate(y=Sum('n'))",
        "M.objects.values(g=F('n') / 5).annotate(x=Min('n'), y=Least('x', F('g') * 5 + 1)).values_list('y')",
        f"{BY_TEXT}.annotate(x=Count('pk')).filter(Q(x__gt=3) | Q(on=True))",
        f"{BY_TEXT}.annotate(x=Count('pk')).exclude(Q(x__gt=3) | Q(n=7))",
        f"{BY_TEXT}.annotate(x=Count('pk')).exclude(Q(x__gt=9) | Q(day__month=1))",
        f"{BY_TEXT}.annotate(x=Count('pk')).filter(~(Q(x__gt=9) | Q(n=7)))",
        "M.objects.values(g=TruncYear('at')).annotate(x=Count('pk')).filter(Q(x__gt=1) | Q(g__isnull=True))",
        f"[{BY_TEXT}.annotate(x=Count('pk')).aggregate(Sum('n'), Max('x'))]",
        f"[{BY_TEXT}.distinct().aggregate(Sum('n'))]",
        "M.objects.filter(n=99).values(g=Value(1)).annotate(x=Count('pk'), y=Sum('n'))",
        "M.objects.none().values(g=Value(1)).annotate(x=Count('pk'))",
        "M.objects.filter(s__in=M.objects.values('s').alias(x=Count('pk')).filter(x__gt=3).order_by('day'))",
    ],
    "periods": [
        "M.objects.values_list(Cast(TruncMonth('at'), DateField()), Cast(TruncHour('at'), TextField()))",
        f"{BY_TEXT}.annotate(x=Cast(Max(TruncDay('at')), DateField()))",
        "[M.objects.exclude(at=None).update(day=Cast(TruncMonth('at'), DateField())), M.objects.order_by('pk')]",
    ],
    "others": [
        "M.objects.filter(data__amount=Value(None, JSONField()))",
        "M.objects.exclude(data__amount=Value(None, JSONField()))",
        "[M.objects.aggregate(x=Sum(Cast(KT('data__amount'), IntegerField())))]",
        "M.objects.values_list(F('end') - F('start'), Mod('n', 3))",
    ],
}


@pytest.fixture
def objects(transactional_db: None) -> Iterator[None]:
    with connection.schema_editor() as editor:
        editor.create_model(Table)
    chance = random.Random(1)
    for pk in range(1, 25):
        creation = chains.creation(chance, pk)
        assert outcome(KeyValue, creation) == outcome(Table, creation)
    yield
    with connection.schema_editor() as editor:
        editor.delete_model(Table)


@pytest.mark.parametrize("topic", STATEMENTS)
def test_results_are_the_orms(objects: None, settings: Any, topic: str) -> None:
    for zone, statement in itertools.product(["Europe/Berlin", "America/Los_Angeles"], STATEMENTS[topic]):
        settings.TIME_ZONE = zone
        assert outcome(KeyValue, f"bag({statement})") == outcome(Table, f"bag({statement})"), statement


def test_a_paginator_loses_no_group(objects: None) -> None:
    def groups(model: Any) -> Any:
        return model.objects.values("s").annotate(x=Count("pk")).order_by("day", "s")

    pages = Paginator(groups(KeyValue), 3)
    assert [row for page in pages for row in page] == list(groups(Table))


@pytest.fixture
def racing_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each reading of the time is a day later than the one before."""
    start = datetime.datetime(2030, 1, 1, tzinfo=datetime.UTC)
    days = itertools.count()
    monkeypatch.setattr("django.utils.timezone.now", lambda: start + datetime.timedelta(days=next(days)))


def test_now_has_one_value_in_a_statement(objects: None, racing_clock: None) -> None:
    rows = KeyValue.objects.all()

    assert rows.annotate(x=Now()).filter(x=Now()).values_list(Now() - F("x")).distinct().get() == (
        datetime.timedelta(0),
    )
    assert rows.annotate(x=Now()).filter(x__in=rows.values_list(Now())).count() == 24
    assert rows.aggregate(x=Max(Now()) - Max(Now())) == {"x": datetime.timedelta(0)}
    assert rows.update(at=Now(), day=Cast(Now(), models.DateField())) == 24
    obj = rows.get(pk=1)
    obj.data = {}  # its decoder has added a set
    for pk in (1, 25):  # the second save creates an object
        obj.pk = pk
        obj.at = Now()
        obj.day = Cast(Now(), models.DateField())
        obj.save()
    assert rows.filter(day=Cast("at", models.DateField())).count() == 25


def test_now_has_one_value_in_a_bulk_write(define: Define, racing_clock: None) -> None:
    model = define(at=models.DateTimeField(), created=models.DateTimeField(db_default=Now()))
    things = model.objects.bulk_create([model(at=Now()) for _ in range(3)])
    at, created = model.objects.values_list("at", "created").distinct().get()
    assert at == created

    for thing in things:
        thing.at = Now()
    assert model.objects.bulk_update(things, ["at"]) == 3
    assert model.objects.values_list("at", flat=True).distinct().get() > at


@pytest.mark.parametrize("is_bulk", [False, True])
def test_an_update_and_its_filter_share_now(define: Define, racing_clock: None, is_bulk: bool) -> None:
    model = define(at=models.DateTimeField())
    thing = model.objects.create(at=Now())
    next_reading = thing.at + datetime.timedelta(days=1)
    due = model.objects.alias(now=Now()).filter(now=next_reading)
    thing.at = Now()

    updated = due.bulk_update([thing], ["at"]) if is_bulk else due.update(at=Now())

    assert updated == 1
    assert model.objects.get().at == next_reading


def test_exclude_keeps_objects_that_lack_an_added_field(define: Define) -> None:
    define(n=models.IntegerField()).objects.create(n=1)
    model = define(n=models.IntegerField(), added=models.IntegerField(), day=models.DateField())
    for condition in (Q(added=1), Q(added=F("n")), Q(n__lt=F("added")), Q(day__month=1), Q(day__year=2024)):
        assert model.objects.exclude(condition).count() == 1, condition
        groups = model.objects.values("n").annotate(x=Count("pk"))
        assert groups.exclude(condition | Q(x__gt=1)).count() == 1, condition


def test_excluding_a_null_key_drops_objects_without_a_document(define: Define) -> None:
    model = define(data=models.JSONField(null=True))
    for data in (None, {}, {"color": None}, {"color": "red"}):
        model.objects.create(data=data)
    assert [thing.data for thing in model.objects.exclude(data__color=None)] == [{"color": "red"}]
    assert [thing.data for thing in model.objects.exclude(data__color="red")] == [None, {"color": None}]


def test_a_bound_that_the_encoder_turns_from_a_number_into_text_is_refused(objects: None) -> None:
    for lookup, bound in (("gte", Decimal(3)), ("lt", Decimal(3)), ("range", (1, Decimal(3)))):
        with pytest.raises(kv.QueryError, match=r"encoder turns Decimal\('3'\) into text.*Pass an int or a float"):
            KeyValue.objects.filter(**{f"data__amount__{lookup}": bound})


def test_other_operands_pass_through_the_encoder(objects: None) -> None:
    KeyValue.objects.update(data={"cost": Decimal("9.99"), "due": datetime.date(2024, 3, 5)})
    assert KeyValue.objects.filter(data__cost=Decimal("9.99"), data__due__gt=datetime.date(2024, 3, 4)).count() == 24


def test_a_derived_address_is_compared_in_its_normal_form(define: Define) -> None:
    model = define(ip=models.GenericIPAddressField())
    model.objects.create(ip="2001:db8::1")
    assert model.objects.annotate(x=Coalesce("ip", "ip")).filter(x="2001:DB8:0::1").count() == 1


def test_a_time_from_before_use_tz_is_found_in_a_repeated_hour(define: Define, settings: Any) -> None:
    settings.TIME_ZONE = "Europe/Berlin"
    settings.USE_TZ = False
    model = define(at=models.DateTimeField())
    model.objects.create(at="2025-10-26T02:30")
    settings.USE_TZ = True
    assert model.objects.filter(at="2025-10-26T00:30Z").count() == 1


@pytest.mark.parametrize("name", ["expires", "expiry", "expires_at", "ttl"])
def test_a_query_by_expiry_names_the_remedy(name: str) -> None:
    message = "expiry cannot be queried.*add an indexed 'expires' field"
    with pytest.raises(kv.UnknownField, match=message):
        KeyValue.objects.filter(**{f"{name}__lt": 5})
    with pytest.raises(kv.UnknownField, match=message):
        KeyValue.objects.order_by(f"-{name}")


def test_a_period_meets_a_date_at_local_midnight(objects: None, settings: Any) -> None:
    settings.TIME_ZONE = "Europe/Berlin"
    KeyValue.objects.update(at="2024-03-01T23:30Z", day="2024-03-02")
    assert KeyValue.objects.filter(day=TruncDay("at")).count() == 24
    assert KeyValue.objects.values_list(TruncDay("at") - F("day")).get(pk=1) == (datetime.timedelta(0),)


def test_a_decoder_reads_documents_and_keys_but_changes_no_stored_value(define: Define) -> None:
    exact = functools.partial(json.JSONDecoder, parse_float=Decimal)
    carts = define(data=models.JSONField(decoder=exact)).objects
    carts.create(data={"sum": {"net": 1.1}})
    carts.update(data=F("data"))
    call_command("keyspace_reindex", "like_orm", verbosity=0, stdout=io.StringIO())
    net = {"net": Decimal("1.1")}
    assert carts.get(data__sum__net=1.1).data == {"sum": net}
    assert carts.values_list("data", "data__sum", "data__sum__net").get() == ({"sum": net}, net, Decimal("1.1"))


def test_text_that_is_assigned_to_a_document_is_parsed(define: Define) -> None:
    things = define(data=models.JSONField()).objects
    things.create(data=Value("[1]"))
    assert things.get().data == [1]
    for assigned, expected in (
        (Value("{}"), {}),
        (models.Case(models.When(pk=1, then=Value("[2]"))), [2]),
        (Value("{}", models.JSONField()), "{}"),
        ("{}", "{}"),
    ):
        things.update(data=assigned)
        assert things.get().data == expected


def test_json_null_as_on_postgresql(objects: None) -> None:
    null = Value(None, models.JSONField())
    KeyValue.objects.update(data={"theme": None, "list": [None]})
    first = KeyValue.objects.filter(pk=1)
    assert first.values_list(KT("data__theme"), Coalesce("data__missing", null)).get() == (None, None)
    assert first.filter(data__list__contains=null).exists()
    assert not first.filter(data__theme__startswith="n").exists()


def test_key_lookups_find_strings_as_on_postgresql(define: Define) -> None:
    model = define(data=models.JSONField())
    for data in (["tea", "jam"], "tea", {"tea": 1}, [["tea"], {"tea": 1}, 1], "teapot"):
        model.objects.create(data=data)
    keys = model.objects.values_list("pk", flat=True)
    assert list(keys.filter(data__has_key="tea")) == list(keys.filter(data__has_any_keys=["tea", 1])) == [1, 2, 3]
    assert list(keys.filter(data__has_keys=["tea", "jam"])) == [1]


def test_a_cast_to_json_parses_text(define: Define) -> None:
    model = define(text=models.TextField(null=True), data=models.JSONField(null=True))
    for text in ('{"a": [1]}', '"12"', "12", "null", None):
        model.objects.create(text=text)
    parsed = Cast("text", models.JSONField())
    assert model.objects.annotate(x=parsed).get(x__a__0=1).pk == 1
    assert model.objects.annotate(x=parsed).get(x__isnull=True).pk == 5
    model.objects.update(data=parsed)
    assert [thing.data for thing in model.objects.all()] == [{"a": [1]}, "12", 12, None, None]


@pytest.mark.parametrize(
    ("text", "cause"),
    [("", "takes valid JSON"), ("{'a': 1}", "double quotes"), ("[NaN]", "has no NaN"), ("[" * 200_000, "too deeply")],
    ids=["empty", "quotes", "NaN", "deep"],
)
def test_a_cast_to_json_refuses_other_text(define: Define, text: str, cause: str) -> None:
    model = define(text=models.TextField(), data=models.JSONField(null=True))
    model.objects.create(text=text)
    with pytest.raises(kv.QueryError, match=cause):
        model.objects.update(data=Cast("text", models.JSONField()))
    assert model.objects.get().data is None


@pytest.mark.parametrize(("text", "document"), [("{}", {}), ("[1]", [1]), ('"a"', "a"), ("light", "light")])
def test_text_among_json_results_is_parsed_as_in_a_database(define: Define, text: str, document: Any) -> None:
    model = define(data=models.JSONField(null=True))
    model.objects.create()
    filled = Coalesce("data", Value(text), output_field=models.JSONField())
    chosen = models.Case(models.When(data__isnull=True, then=Value(text)), output_field=models.JSONField())
    string = Coalesce("data", Value(text, models.JSONField()))
    assert model.objects.values_list(filled, chosen, string).get() == (document, document, text)
    model.objects.update(data=filled)
    assert model.objects.get().data == document


@pytest.mark.parametrize("text", ["09:00", "9:00", "09:00:00+02:00", "2024-01-31 09:00"])
def test_a_cast_to_a_time_parses_text(define: Define, text: str) -> None:
    model = define(text=models.TextField(), opens=models.TimeField(null=True))
    model.objects.create(text=text)
    filled = Coalesce("opens", Value(text), output_field=models.TimeField())
    assert model.objects.values_list(Cast("text", models.TimeField()), filled).get() == (datetime.time(9),) * 2
    with pytest.raises(kv.QueryError, match="not a time of day"):
        model.objects.update(opens=Cast(Value("noon"), models.TimeField()))


def test_casts_apply_precision_and_length_as_on_postgresql(objects: None) -> None:
    KeyValue.objects.update(price="0.25", s="abc")
    casts = (
        Cast("price", models.DecimalField(max_digits=3, decimal_places=1)),
        Cast("s", models.CharField(max_length=2)),
    )
    assert KeyValue.objects.values_list(*casts).get(pk=1) == (Decimal("0.3"), "ab")


def test_a_lookup_expression_converts_its_value_once(objects: None) -> None:
    found = KeyValue.objects.filter(Exact(Cast("tag", TagField()), "ab")).count()
    assert found == Table.objects.filter(tag="ab").count() > 0


@pytest.mark.parametrize(
    ("expressions", "message"),
    [
        ({"x": Trunc("day", "month", models.TimeField())}, "cannot be truncated to time"),
        ({"x": Trunc("at", "year", models.IntegerField())}, "cannot be truncated to int"),
        ({"x": Max("n"), "y": Sum("x")}, "an aggregate of an aggregate"),
    ],
)
def test_refusals(expressions: dict[str, Any], message: str) -> None:
    with pytest.raises(kv.QueryError, match=message):
        KeyValue.objects.annotate(**expressions)


def test_times_of_day_can_only_be_subtracted() -> None:
    for expression in (F("start") + F("end"), F("start") * F("end"), F("start") / F("end")):
        with pytest.raises(kv.QueryError):
            KeyValue.objects.annotate(x=expression)


@pytest.mark.parametrize(("base", "mean"), [(models.FloatField, -1.5), (models.IntegerField, 1.5)])
def test_only_a_mean_of_floats_is_loaded_by_their_field(define: Define, base: Any, mean: float) -> None:
    negated = type("Negated", (base,), {"from_db_value": lambda self, value, *_: -value})
    model = define(x=negated())
    model.objects.bulk_create(model(x=x) for x in (1, 2))
    assert model.objects.aggregate(mean=Avg("x")) == {"mean": mean}


def test_the_default_order_may_have_expressions(define: Define) -> None:
    model = define(meta={"ordering": [F("n").desc(nulls_last=True), "-pk"]}, n=models.IntegerField(null=True))
    model.objects.bulk_create(model(n=n) for n in (0, 5, None, 0))
    assert [thing.pk for thing in model.objects.all()] == [2, 4, 1, 3]


def test_a_slice_in_an_order_that_only_begins_like_the_key(define: Define) -> None:
    fields = {name: models.IntegerField(db_index=name == "c") for name in "abcd"}
    model = define(meta={"key": ("a", "b")}, **fields)
    model.objects.bulk_create(model(a=n // 4, b=n % 4, c=n % 3, d=-n) for n in range(12))
    matches = model.objects.filter(c__gte=1, d__lt=0)
    for last in ("-b", "d"):
        assert [thing.pk for thing in matches.order_by("a", last)[:3]] == [(0, 2), (0, 1), (1, 3)]
