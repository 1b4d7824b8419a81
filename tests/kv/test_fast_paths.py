"""The fast paths of models give what their general paths give, on values where the two could differ."""

import datetime
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo

import msgpack
import pytest
from django.db import models as f
from django.db.models import Case, Count, F, Q, When
from django.db.models.functions import ExtractYear, Length, Sqrt, TruncDay
from django.db.models.lookups import Exact, LessThan
from django.db.models.signals import post_init, pre_init

from django_keyspace import kv
from django_keyspace._platform import IS_WINDOWS
from django_keyspace.kv import key_layout
from django_keyspace.kv.aggregates import Accumulator
from django_keyspace.kv.codec.codec import Codec
from django_keyspace.kv.meta_options import VERSION_NAME
from django_keyspace.kv.queries import decimals, functions, query
from django_keyspace.kv.queries.terms import Column, Json, Sort
from django_keyspace.kv.reads import batches, groups, periods, sorting
from django_keyspace.kv.writes import bulk_writes, deletions
from django_keyspace.operations.ordered_encoding import inverted
from django_keyspace.store.records.record import HEADER_BYTES
from tests.kv.changed_classes import define, erase, records
from tests.support.outcomes import outcome

pytestmark = pytest.mark.usefixtures("embedded_alias")
LONG = "x" * 3_000
NEW_YEAR = datetime.datetime(2025, 1, 1, tzinfo=datetime.UTC)


@pytest.fixture(autouse=True)
def alone(only_models: Any) -> None:
    only_models("changed")


def create(model: Any, values: list[Any], name: str = "x") -> Any:
    is_indexed = model._meta.get_field(name).db_index
    if IS_WINDOWS and is_indexed and any(LONG in str(value) for value in values):
        pytest.skip("a store on Windows has shorter keys")
    model.objects.bulk_create(model(**{name: value}) for value in values)
    return model


# ------------------------------------------------------------------------------------------------- making objects


@pytest.mark.parametrize("hook", ["__init__", "__setattr__", "pre_init", "post_init"])
def test_loading_runs_the_hooks_that_from_db_runs(hook: str, request: pytest.FixtureRequest) -> None:
    calls = []

    def method(obj: Any, *args: Any, **kwargs: Any) -> None:
        calls.append(hook)
        getattr(kv.Model, hook)(obj, *args, **kwargs)

    def receiver(**kwargs: Any) -> None:
        calls.append(hook)

    signal = {"pre_init": pre_init, "post_init": post_init}.get(hook)
    model = define(x=f.TextField(), **({} if signal else {hook: method}))
    if signal:
        signal.connect(receiver, sender=model)
        request.addfinalizer(lambda: signal.disconnect(receiver, sender=model))
    model.objects.create(x="a")
    calls.clear()
    model.from_db("default", ["id", "x"], [1, "a"])
    general = calls.copy()
    calls.clear()
    model.objects.get(pk=1)
    assert calls == general != []


class WithoutSecrets(kv.Manager):
    def get_queryset(self) -> Any:
        return super().get_queryset().exclude(x="secret")


class Filtering(kv.QuerySet):
    def filter(self, *trees: Any, **keywords: Any) -> Any:
        return super().filter(*trees, **keywords).exclude(x="secret")


@pytest.mark.parametrize("manager", [kv.Manager, WithoutSecrets, Filtering.as_manager])
@pytest.mark.parametrize(
    ("key_class", "stored", "wanted"),
    [
        (f.IntegerField, 1, [1, "1", 1.0, 1.5, True, Decimal("1.2"), None, "one", 2**70]),
        (f.TextField, "1", ["1", 1, "1 ", "", None, LONG]),
        (lambda **options: f.DecimalField(max_digits=4, decimal_places=1, **options), 1, [1, "1.0", "1.01"]),
        (f.DateField, NEW_YEAR.date(), [NEW_YEAR.date(), "2025-01-01", "2025-13-01"]),
    ],
)
def test_a_get_by_key_finds_what_a_query_finds(
    manager: Any, key_class: Any, stored: Any, wanted: list[Any], ask: Any
) -> None:
    model = define(key=key_class(primary_key=True), x=f.TextField(), objects=manager())
    model(key=stored, x="secret").save()
    for key in wanted:
        assert outcome(ask, model.objects, "get", pk=key) == outcome(ask, model.objects.all(), "get", pk=key), key
        with kv.atomic():
            by_query = outcome(ask, model.objects.order_by(), "get", pk=key)
        with kv.atomic():
            assert outcome(ask, model.objects.select_for_update(), "get", pk=key) == by_query, key


@pytest.mark.parametrize("is_by_query", [False, True])
def test_a_get_by_key_in_a_block_sees_its_writes_and_is_guarded(is_by_query: bool) -> None:
    model = define(key=f.IntegerField(primary_key=True), x=f.TextField())
    model.objects.bulk_create(model(key=key, x="old") for key in (1, 2, 3))
    objects = model.objects.order_by() if is_by_query else model.objects.all()
    with pytest.raises(kv.Conflict), kv.atomic():
        model.objects.filter(pk=1).update(x="new")
        model.objects.filter(pk=2).delete()
        assert (objects.get(pk=1).x, objects.get(pk=3).x) == ("new", "old")
        with pytest.raises(model.DoesNotExist):
            objects.get(pk=2)
        with ThreadPoolExecutor(1) as rival:
            rival.submit(model.objects.filter(pk=3).update, x="rival").result()
        assert objects.get(pk=3).x == "old"


# ------------------------------------------------------------------------------------------------- pages of records


@pytest.mark.parametrize("payload", [msgpack.packb({"x": "b"}), msgpack.packb([1]), b"", b"\x81", b"\x80\x80", b"\xc1"])
def test_a_page_is_unpacked_as_its_records_are(payload: bytes) -> None:
    storage = define(x=f.TextField())._storage()
    records = [bytes(HEADER_BYTES) + each for each in (msgpack.packb({"x": "a"}), payload, msgpack.packb({}))]
    codec = storage.codec
    assert outcome(codec.data_of_many, records) == outcome(lambda: list(map(codec.data_of, records)))
    general = outcome(lambda: {"x": [codec.current_data(record)["x"] for record in records]})
    assert outcome(codec.stored_columns, records, ["x"]) == general


@pytest.mark.parametrize(
    "data",
    [
        {"x": {"y": 1, "größe": [None, True, 1.0, -(2**63), 2**64 - 1, b"\xff", "\U00010000"]}, "größe": 2},
        {"other": {"x": 1}, "x": None},
        {"former": 1},
        {"former": 1, "x": 2},
        {"x": 1, VERSION_NAME: 2},
        {"x": 1, VERSION_NAME: 3},
        {1: 2, "x": {3: 4}},
        {},
    ],
)
@pytest.mark.parametrize("version", [1, 2])
def test_some_fields_are_decoded_as_whole_objects_are(data: dict[Any, Any], version: int) -> None:
    fields = {"x": f.JSONField(default=list, db_column="former"), "größe": f.IntegerField(default=7)}
    codec = define({"version": version}, upgrade=classmethod(upgrade), **fields)._storage().codec
    current = {"x": 0, "größe": 0, VERSION_NAME: version}
    page = [bytes(HEADER_BYTES) + msgpack.packb(each) for each in (current, data)]
    for names in ([], ["x"], ["größe"], ["größe", "x"]):
        general = {name: [codec.current_data(record)[name] for record in page] for name in names}
        assert repr(codec.stored_columns(page, names)) == repr(general)


@pytest.mark.parametrize(
    "query",
    [
        lambda objects: objects.aggregate(kv.Sum("x")),
        lambda objects: objects.filter(x__gt=2).count(),
        lambda objects: objects.filter(Q(hall=0) | Q(hall__gt=0, x__gt=2)).count(),
        lambda objects: list(objects.order_by("-x").values_list("pk")[:3]),
        lambda objects: list(objects.values("hall").annotate(kv.Max("x"))),
        lambda objects: [each.x for each in objects.only("x")],
    ],
)
def test_a_query_decodes_only_the_fields_that_it_reads(query: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    model = define(x=f.IntegerField(), hall=f.IntegerField(db_index=True), text=f.TextField())
    model.objects.bulk_create(model(x=number, hall=number % 2) for number in range(10))
    result = query(model.objects)
    for name in ("unpack", "data_of_many"):
        monkeypatch.delattr(Codec, name)
    assert query(model.objects) == result


@pytest.mark.parametrize("uses_zones", [True, False])
@pytest.mark.parametrize(
    ("field_class", "stored"),
    [
        (f.DateTimeField, ["2025-01-01T00:00:00+00:00", "2025-06-01T10:00:00.000001+00:00"]),
        (f.DateTimeField, ["2025-01-01T00:00:00+00:00", "2025-01-01T00:00:00", "2025-01-01"]),
        (f.DateTimeField, ["2025-01-01T00:00:00+00:00", "never+00:00"]),
        (f.DateTimeField, ["2025-01-01T00:00:00+00:00", None, "2025-01-01T00:00:00+02:00"]),
        (f.DateField, ["2025-01-01", None, "2025-01-01T23:00:00+00:00"]),
        (f.TimeField, ["10:00:00", "10:00:00+02:00"]),
        (f.DecimalField, ["1.50", None, "NaN"]),
        (f.DecimalField, ["1.50", 0.1, 2]),
        (f.DecimalField, ["1.50", "much"]),
        (f.UUIDField, ["0" * 32, "none"]),
        (f.DurationField, ["1"]),
        (f.JSONField, ["1", None, [2]]),
        (f.IntegerField, [1, None, "2", 3.0]),
        (f.TextField, ["a", 1, True, b"b", ["c"]]),
        (f.BooleanField, [True, 1, 0]),
        (f.FloatField, [1.5, 2]),
    ],
)
def test_a_column_is_converted_as_its_values_are(
    field_class: Any, stored: list[Any], uses_zones: bool, settings: Any
) -> None:
    settings.USE_TZ = uses_zones
    plan = define(x=field_class(null=True))._meta.plans["x"]
    assert outcome(plan.columns, stored) == outcome(lambda: list(map(plan.column, stored)))


def upgrade(model: Any, data: dict[str, Any], version: int) -> dict[str, Any]:
    return data | {"x": f"new {data.get('x')}"}


CLASSES: dict[str, Callable[..., Any]] = {
    "the same": lambda **more: define(x=f.TextField(null=True), **more),
    "a default": lambda **more: define(x=f.TextField(null=True, default="fix"), **more),
    "an upgrade": lambda **more: define({"version": 2}, x=f.TextField(null=True), upgrade=classmethod(upgrade), **more),
}
CONDITIONS = [
    Q(x__icontains="SS"),
    Q(x__icontains="fi"),
    Q(x__iexact="masse"),
    Q(x__startswith="new"),
    Q(x__contains="true"),
    Q(x__gt="a"),
    Q(x__in=["", "-"]) & ~Q(n__in=[0, 2]),
    ~Q(x__endswith="e"),
    Q(size=0),
    Q(size__lt=F("n")),
    ~Q(size__lt=F("n")) | Q(n=1),
    ~Q(LessThan(F("size"), F("n"))),
    ~(Q(size=0) & Q(n__gt=0)),
    Q(n__gt=0) & Q(size__gt=0) & Q(n__lt=3) & ~Q(x="-"),
    Q(n=0) | Q(x="-") | Q(size=4) | Q(x__isnull=True),
]


@pytest.mark.parametrize("has_older_objects", [False, True])
@pytest.mark.parametrize("changed_class", CLASSES.values(), ids=CLASSES)
def test_a_page_is_filtered_as_its_records_are(
    changed_class: Any, has_older_objects: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if has_older_objects:
        define().objects.create()
        define(x=f.JSONField()).objects.create(x=[True])
    model = CLASSES["the same"](n=f.IntegerField(null=True))
    texts = [None, None, None, None, "", "", "Maße", "MASSE", "ﬁn", *"-" * 20]
    model.objects.bulk_create(model(x=text, n=[0, 1, 2, None][at % 4]) for at, text in enumerate(texts))
    objects = changed_class(n=f.IntegerField(null=True)).objects.annotate(size=Length("x"))

    def found() -> dict[Q, list[int]]:
        return {condition: [each.pk for each in objects.filter(condition)] for condition in CONDITIONS}

    fast = found()
    monkeypatch.setattr(batches, "_BATCH_MIN", 1_000)
    monkeypatch.setattr(batches, "_PREFILTER_MIN", 1_000)
    assert fast == found()


def test_an_integer_becomes_the_decimal_that_its_text_would() -> None:
    for number in (0, -7, 10**40):
        assert repr(functions.cast(Decimal, number)) == repr(functions.cast(Decimal, str(number)))


def test_json_text_equals_only_the_same_text() -> None:
    model = create(define(x=f.JSONField()), [{"a": each} for each in ("1", 1, True, ["1"], {"1": "1"}, None)])
    assert [each.x for each in model.objects.filter(x__a="1")] == [{"a": "1"}]


def test_a_case_gives_for_a_page_what_it_gives_for_each_object() -> None:
    model = create(define(x=f.IntegerField(null=True)), [None, -4, 0, 1, 4, 9])
    cases = [
        Case(When(x__gt=4, then=1.0), When(x__gte=0, then=Sqrt("x")), default=0.5),  # a negative number has no root
        Case(When(x__gt=100, then=1), When(LessThan(F("x"), 1), then="x")),
        Case(When(Q(x__isnull=True) | Q(x__lt=100), then=1), default=2),
    ]
    for case in cases:
        cased = model.objects.annotate(y=case).order_by("pk")
        evaluate = model._storage().codec.evaluator(cased.query.annotations["y"])
        assert list(cased.values_list("y", flat=True)) == list(map(evaluate, records(model)))


THIRD = decimals.divide(1, 3)


@pytest.mark.parametrize("is_distinct", [False, True])
@pytest.mark.parametrize("aggregate", [kv.Count, kv.Sum, kv.Avg, kv.Min, kv.Max])
@pytest.mark.parametrize(
    "pages",
    [
        [[None], [0, 5, None], [], [7, 0], [3]],
        [[0.1] * 10, [1e16, 1.0, -1e16]],
        [[Decimal(f"{10**30}.01"), Decimal("1.0")], [Decimal("1.00"), Decimal(1)]],
        [[THIRD, THIRD], [Decimal(1), THIRD]],
    ],
)
def test_pages_add_up_as_their_values_do(pages: list[list[Any]], aggregate: Any, is_distinct: bool) -> None:
    by_page = Accumulator(aggregate("x", distinct=is_distinct))
    by_value = Accumulator(aggregate("x", distinct=is_distinct))
    for page in pages:
        by_page.add(page)
        for value in page:
            by_value.add([value])
        assert repr(by_page.result()) == repr(by_value.result())


def test_sums_keep_all_digits_and_round_floats_as_a_database_does() -> None:
    model = define(x=f.DecimalField(max_digits=40, decimal_places=2), y=f.FloatField())
    model.objects.bulk_create(model(x=f"{10**30}.01", y=0.1) for _ in range(10))
    sums = model.objects.aggregate(x=kv.Sum("x"), y=kv.Sum("y"))
    assert sums == {"x": Decimal(f"{10**31}.10"), "y": 0.9999999999999999}


REPEATED_HOUR = datetime.datetime(2025, 10, 26, 2, tzinfo=ZoneInfo("Europe/Berlin"))


@pytest.mark.parametrize("limit", [0, 1, 3, 1_000])
@pytest.mark.parametrize("none_is_greatest", [False, True])
@pytest.mark.parametrize("descends", [False, True])
@pytest.mark.parametrize(
    "values",
    [
        [3, -1, 0, 2**70, None],
        [1.5, -0.0, 0.0, float("inf"), None, float("nan")],
        [Decimal("1.0"), Decimal("1.00"), Decimal(-2), Decimal("NaN"), None],
        ["b", "", "a\0", "\uffff", "\U00010000", None],
        [NEW_YEAR, NEW_YEAR - NEW_YEAR.resolution, None],
        [REPEATED_HOUR.replace(minute=30), REPEATED_HOUR.replace(minute=10, fold=1), REPEATED_HOUR],
        [2, 1, 1.5, True, "a", [1], {"a": 1}, Json.NULL],
    ],
)
def test_pages_are_sorted_as_the_bytes_of_their_values_are(
    values: list[Any], descends: bool, none_is_greatest: bool, limit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sorting, "PAGE_ROWS_MAX", 25)
    first = Sort(Column("x", object), descends, none_is_greatest)
    sorter: sorting.Sorter[int] = sorting.Sorter((first, Sort(Column("y", int), descends=True)), limit)
    rows: list[Any] = []
    # Each page has one more of the values, so the early ones suggest a kind of key that does not suit them all.
    for count in range(1, len(values) + 1):
        page = [{"x": values[at % count], "y": at % 3} for at in range(20)]
        sorter.add(range(len(rows), len(rows) + len(page)), batches.RowBatch(page))
        rows += page

    def key(position: int) -> tuple[bytes, int]:
        encoded = first.encoded(rows[position]["x"])
        return inverted(encoded) if descends else encoded, -rows[position]["y"]

    assert sorter.first_items() == sorted(range(len(rows)), key=key)[:limit]


def test_a_group_shows_the_first_of_its_equal_values() -> None:
    model = create(define(x=f.JSONField()), [1, 1.0, 2.0, 2])
    found = model.objects.values_list("x").annotate(Count("id"))
    assert repr(list(found)) == repr([(1, 2), (2.0, 2)])


# ------------------------------------------------------------------------------------------------- indexes


@pytest.mark.parametrize("is_unique", [False, True])
@pytest.mark.parametrize(
    ("field_class", "stored"),
    [
        (f.IntegerField, [0, -1, 2**63, 0]),
        (f.IntegerField, [1, None, "2"]),
        (f.BooleanField, [True, 1, False]),
        (f.TextField, ["", "a\0b", "é", LONG]),
        (f.FloatField, [0.0, -0.0, 1.5]),
        (f.FloatField, [float("nan")]),
        (f.DecimalField, ["1.0", "NaN"]),
        (f.DateTimeField, ["2025-01-01T02:00:00+00:00", "2025-01-01T04:00:00+02:00", "2025-01-01"]),
        (f.TimeField, ["10:00:00", "10:00:00+02:00"]),
        (f.UUIDField, ["0" * 32, "f" * 32]),
    ],
)
def test_index_entries_hold_the_ordered_values(field_class: Any, stored: list[Any], is_unique: bool) -> None:
    meta = define(x=field_class(null=True, db_index=not is_unique, unique=is_unique))._meta
    (index,) = meta.indexes.values()
    rows = [{"x": value} for value in stored]
    keys = [b"%d" % at for at in range(len(rows))]

    def general() -> list[bytes]:
        entries = []
        for value, key in zip(stored, keys, strict=True):
            if value is None and is_unique:
                continue
            entry = index.prefix + key_layout.ordered_of(meta.plans["x"], value) + (b"" if is_unique else key)
            entries.append(key_layout.short_entry(entry) if len(entry) > key_layout.KEY_BYTES_MAX else entry)
        return entries

    assert outcome(lambda: list(filter(None, map(index.entry, rows, keys)))) == outcome(general)
    assert outcome(index.entries, rows, keys) == outcome(general)


@pytest.mark.parametrize(
    ("make_field", "values"),
    [
        (lambda: f.DecimalField(max_digits=5, decimal_places=2, db_index=True), ["1.50", "1.50", "20.00"]),
        (lambda: f.TextField(db_index=True), [LONG + "a", LONG + "a", LONG + "b", ""]),
        (lambda: f.IntegerField(null=True, db_index=True), [None, 0, 0, None, -1]),
    ],
)
def test_an_index_has_the_groups_of_the_objects(
    make_field: Any, values: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    model = create(define(x=make_field()), values)
    counts = model.objects.values_list("x").annotate(number=Count("*")).order_by("x")
    distinct = model.objects.values_list("x").distinct().order_by("x")
    fast = repr([list(counts.all()), list(distinct.all())])
    monkeypatch.setattr(groups, "_grouped_by", lambda storage, terms: None)
    assert fast == repr([list(counts.all()), list(distinct.all())])


def renamed_field() -> Any:
    create(define(x=f.IntegerField(db_index=True)), [1, 2, 3])
    model = define(y=f.IntegerField(db_index=True, db_column="x"))
    return model.objects.all()


def duplicate_from_before_the_constraint() -> Any:
    create(define(x=f.IntegerField()), [1, 2])
    model = define(x=f.IntegerField(unique=True))
    model.objects.create(x=1)
    return model.objects.filter(pk=1)


def long_values() -> Any:
    return create(define(x=f.TextField(db_index=True)), [LONG + "a", LONG + "b", "c"]).objects.all()


def without_values() -> Any:
    return create(define(x=f.IntegerField(null=True, unique=True)), [None, 1, None, 2]).objects.filter(pk__lt=4)


@pytest.mark.parametrize("has_writer", [False, True])
@pytest.mark.parametrize("prepare", [renamed_field, duplicate_from_before_the_constraint, long_values, without_values])
def test_deleting_whole_blocks_leaves_what_the_general_path_leaves(
    prepare: Any, has_writer: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def left_by(delete: Any) -> object:
        objects = prepare()
        model = objects.model

        def after_the_query(*arguments: Any) -> Any:
            if has_writer:
                model.objects.filter(pk=1).update(**{model._meta.field_names[-1]: 9})
            return delete(*arguments)

        monkeypatch.setattr(deletions, "delete_found", after_the_query)
        deleted = objects.delete()
        keys = [key for page in model._storage().pages(b"") for key, _ in page]
        erase(model, b"")
        return deleted, keys

    fast = left_by(deletions.delete_found)
    assert fast == left_by(partial(bulk_writes.change_found, changes=bulk_writes.DELETE))


# ------------------------------------------------------------------------------------------------- dates


@pytest.mark.parametrize("kind", [datetime.datetime, datetime.date])
@pytest.mark.parametrize("part", ["year", "month", "day"])
def test_a_remembered_period_is_the_computed_one(part: str, kind: type) -> None:
    class OtherZone(ZoneInfo):
        """A subclass rules the fast path out."""

    # Havana skips a midnight in March, and repeats one in November.
    for text in ("2025-01-01T02:00Z", "2025-03-09T05:30Z", "2025-11-02T04:30Z", "2025-11-02T05:30Z"):
        moment = datetime.datetime.fromisoformat(text)
        for name in ("America/Havana", "Asia/Tokyo"):
            fast: Any = functions.truncate(part, kind, moment, ZoneInfo(name))
            general: Any = functions.truncate(part, kind, moment, OtherZone(name))
            assert fast.isoformat() == general.isoformat()


def test_conditions_on_periods_find_what_the_periods_would(monkeypatch: pytest.MonkeyPatch, settings: Any) -> None:
    settings.TIME_ZONE = "UTC"
    moments = [None, NEW_YEAR - NEW_YEAR.resolution, NEW_YEAR, NEW_YEAR.replace(year=2026)]
    objects = create(define(x=f.DateTimeField(null=True, db_index=True)), moments).objects.annotate(day=TruncDay("x"))
    conditions = [Q(day__isnull=True), Q(day__isnull=False), Q(Exact(ExtractYear("x"), 2025))]
    for lookup in ("exact", "lt", "lte", "gt", "gte"):
        conditions += [Q((f"x__year__{lookup}", 2025)), Q((f"x__date__{lookup}", datetime.date(2024, 12, 31)))]
    conditions += [~condition for condition in conditions]

    def found() -> dict[Q, set[int]]:
        return {condition: {each.pk for each in objects.filter(condition)} for condition in conditions}

    fast = found()
    monkeypatch.setattr(query, "_simplified", lambda condition: condition)
    monkeypatch.setattr(periods, "_parse_comparison", lambda term: None)
    assert fast == found()
