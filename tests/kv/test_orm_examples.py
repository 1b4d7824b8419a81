"""Plain examples of rules that otherwise only generated programs compare with the ORM. SQLite confirms the answers."""

import datetime
from collections.abc import Iterator
from datetime import date, timedelta
from decimal import Decimal
from typing import Any

import pytest
from django.core.exceptions import ValidationError
from django.db import connection, models
from django.db.models import Avg, Count, ExpressionWrapper, F, Max, Min, Q, Value
from django.db.models import functions as db

from django_keyspace import kv
from tests.kv.other_client import between_calls
from tests.kv.scan_limits import READERS, shrink_pages, use_reader


def define(name: str, base: Any) -> Any:
    fields = {
        "title": models.CharField(max_length=20, unique=True),
        "shelf": models.IntegerField(db_index=True),
        "rating": models.IntegerField(null=True, db_index=True),
        "day": models.DateField(db_index=True),
    }
    meta = type("Meta", (), {"app_label": "orm_examples"})
    return type(base)(name, (base,), {"__module__": __name__, "Meta": meta, **fields})


Book = define("Book", kv.Model)
Row = define("Row", models.Model)
BOOKS = [
    (1, "Emma", 1, 4, date(2023, 12, 31)),
    (2, "Dracula", 1, None, date(2024, 2, 29)),
    (3, "Ulysses", 2, 2, date(2024, 2, 29)),
    (4, "Ivanhoe", 2, 4, date(2024, 8, 15)),
    (5, "Kim", 3, 5, date(2025, 1, 1)),
]


@pytest.fixture(params=["ours", pytest.param("orm", marks=[pytest.mark.slow, pytest.mark.django_db(transaction=True)])])
def model(request: pytest.FixtureRequest) -> Iterator[Any]:
    if request.param == "ours":
        request.getfixturevalue("embedded_alias")
        yield Book
        return
    request.getfixturevalue("transactional_db")
    with connection.schema_editor() as editor:
        editor.create_model(Row)
    yield Row
    with connection.schema_editor() as editor:
        editor.delete_model(Row)


@pytest.fixture
def books(model: Any) -> Any:
    names = ("pk", "title", "shelf", "rating", "day")
    model.objects.bulk_create([model(**dict(zip(names, book, strict=True))) for book in BOOKS])
    return model.objects


def keys(query: Any) -> list[int]:
    return [book.pk for book in query]


def test_functions(books: Any) -> None:
    ivanhoe = books.filter(pk=4)
    for expression, expected in [
        (db.Concat("title", Value(None), Value("!")), "Ivanhoe!"),
        (db.Substr("title", 2, 3), "van"),
        (db.Substr("title", 5), "hoe"),
        (db.Left("title", 2), "Iv"),
        (db.Right("title", 2), "oe"),
        (db.Replace("title", Value("hoe"), Value("")), "Ivan"),
        (db.StrIndex("title", Value("a")), 3),
        (db.StrIndex("title", Value("x")), 0),
        (db.LPad("title", 10, Value("-=")), "-=-Ivanhoe"),
        (db.RPad("title", 10, Value("-=")), "Ivanhoe-=-"),
        (db.LPad("title", 4), "Ivan"),
        (db.Reverse("title"), "eohnavI"),
        (db.Repeat(Value("ab"), F("shelf")), "abab"),
        (db.LTrim(Value(" a ")), "a "),
        (db.RTrim(Value(" a ")), " a"),
        (db.NullIf("shelf", 2), None),
        (db.NullIf("shelf", 3), 2),
        (db.Greatest("shelf", "rating"), 4),
        (db.Least("shelf", "rating"), 2),
        (db.Round(Value(2.5)), 3),
        (db.Round(Value(-1.25), 1), -1.3),
        (db.Ceil(Value(-1.5)), -1),
        (db.Floor(Value(-1.5)), -2),
        (db.Sign(F("shelf") - 9), -1),
        (db.Sign(F("shelf") - 2), 0),
        (db.Sign("shelf"), 1),
        (db.Abs(F("shelf") - 9), 7),
        (db.Mod("rating", 3), 1),
        (db.Mod(Value(Decimal("5.1")), Value(Decimal(2))), Decimal("1.1")),
        (db.Coalesce(F("shelf") - 2, 9), 0),
        (db.Coalesce(Value(""), "title"), ""),
        (db.Length(Value("")), 0),
        (db.Power("shelf", 3), 8),
        ((F("shelf") - 9) / 2, -3),
        ((F("shelf") - 9) % 2, -1),
        (F("shelf") / 0, None),
        (db.TruncWeek("day"), date(2024, 8, 12)),
        (db.TruncQuarter("day"), date(2024, 7, 1)),
        (db.TruncMonth("day"), date(2024, 8, 1)),
        (db.ExtractWeekDay("day"), 5),
        (db.ExtractIsoWeekDay("day"), 4),
        (F("day") - Value(date(2024, 8, 1)), timedelta(days=14)),
        (Value(timedelta(days=1)) + Value(timedelta(hours=2)), timedelta(hours=26)),
        (ExpressionWrapper(Value(timedelta(hours=2)) * 3, models.DurationField()), timedelta(hours=6)),
        (ExpressionWrapper(3 * Value(timedelta(hours=2)), models.DurationField()), timedelta(hours=6)),
        (ExpressionWrapper(Value(timedelta(hours=2)) / 4, models.DurationField()), timedelta(minutes=30)),
        (Value(datetime.time(7, 30)) - Value(datetime.time(7)), timedelta(minutes=30)),
        (db.TruncHour(Value(datetime.time(7, 30))), datetime.time(7)),
    ]:
        assert ivanhoe.annotate(result=expression).get().result == expected, expression


def test_conditions(books: Any) -> None:
    for condition, expected in [
        (Q(day__year__gt=2024), [5]),
        (Q(day__year__gte=2024), [2, 3, 4, 5]),
        (Q(day__year__lt=2024), [1]),
        (Q(day__year__lte=2024), [1, 2, 3, 4]),
        (Q(day__year=2024, day__month=2), [2, 3]),
        (Q(day__year=2024, day__month=8, day__day=15), [4]),
        (Q(day__year=2023, day__month=2, day__day=29), []),
        (Q(shelf=2) ^ Q(rating=4), [1, 3]),
        (Q(shelf=1) ^ Q(rating=4) ^ Q(title="Emma"), [1, 2, 4]),
        (~Q(rating=4), [2, 3, 5]),
        (~~Q(rating=4), [1, 4]),
        (~Q(~Q(rating=4) | Q(shelf=2)), [1]),
        (~Q(rating__gt=F("shelf")), [2, 3]),
        (~Q(rating=None), [1, 3, 4, 5]),
        (~Q(rating__isnull=False), [2]),
        (~Q(rating__in=[4, 5]), [2, 3]),
        (Q(rating__range=(2, 4)), [1, 3, 4]),
        (Q(title__contains="mm") | Q(title__endswith="m"), [1, 5]),
        (Q(title__contains="mm") | Q(shelf=3), [1, 5]),
        (Q(rating__gt=F("shelf")), [1, 4, 5]),
        (Q(shelf__in=books.filter(rating=4).values("shelf")), [1, 2, 3, 4]),
        (Q(rating=books.filter(pk=1).values("rating")[:1]), [1, 4]),
    ]:
        assert keys(books.filter(condition).order_by("pk")) == expected, condition


def test_zero_and_the_empty_text_are_not_none(books: Any) -> None:
    books.filter(pk=3).update(rating=0, title="")
    assert keys(books.filter(rating__isnull=True)) == keys(books.filter(rating=None)) == [2]
    assert keys(books.filter(rating=0)) == keys(books.filter(title="")) == [3]
    unindexed = books.annotate(copy=F("rating") * 1).order_by("pk")
    assert keys(unindexed.filter(copy__isnull=True)) == [2]
    assert keys(unindexed.filter(Q(rating__isnull=True) | Q(copy=5))) == [2, 5]
    assert books.aggregate(rated=Count("rating"), worst=Min("rating"), mean=Avg("rating")) == {
        "rated": 4,
        "worst": 0,
        "mean": 3.25,
    }
    assert keys(books.order_by(F("rating").asc(nulls_last=True), "pk")) == [3, 1, 4, 5, 2]


def test_slices(books: Any) -> None:
    ordered = books.order_by("pk")
    assert [keys(ordered[:0]), keys(ordered[0:1]), keys(ordered[1:][1:3]), ordered[:0].count()] == [[], [1], [3, 4], 0]
    for negative in (-1, slice(-1, None), slice(None, -1)):
        with pytest.raises(ValueError, match="Negative"):
            ordered[negative]
    for sliced in (ordered[:0], ordered[1:]):
        with pytest.raises(TypeError, match="slice"):
            sliced.order_by("title")
    assert keys(books.filter(shelf__lte=2).order_by("-title")[:2]) == [3, 4]
    assert keys(books.order_by("shelf", "-rating", "shelf")[2:]) == [4, 3, 5]


def test_a_taken_value_fails_validation(books: Any) -> None:
    with pytest.raises(ValidationError) as raised:
        books.model(title="Emma", shelf=0, rating=0, day=date(2024, 1, 1)).full_clean()
    assert {name: [error.code for error in errors] for name, errors in raised.value.error_dict.items()} == {
        "title": ["unique"]
    }


def test_a_copy_that_keeps_the_key_fails_validation(books: Any) -> None:
    book = books.get(pk=1)
    book.validate_unique()
    book._state.adding = True
    with pytest.raises(ValidationError) as raised:
        book.validate_unique()
    assert set(raised.value.error_dict) == {"id", "title"}


def test_combined_query_sets(books: Any) -> None:
    second = books.filter(shelf=2).order_by("pk")
    good = books.filter(rating=4)
    assert keys(second & good) == [4]
    assert keys(second | good) == [1, 3, 4]
    assert keys(second ^ good) == [1, 3]
    assert keys(second | good.order_by("-pk")) == [4, 3, 1], "the right side's order wins"
    assert keys(second | books.none()) == [3, 4]
    assert keys(second & books.none()) == []
    assert [second.contains(book) for book in good.order_by("pk")] == [False, True]


def test_the_place_of_none_in_an_order(books: Any) -> None:
    assert keys(books.order_by(F("rating").asc(nulls_last=True), "pk")) == [3, 1, 4, 5, 2]
    assert keys(books.order_by(F("rating").asc(nulls_first=True), "-pk")) == [2, 3, 4, 1, 5]
    assert keys(books.order_by(F("rating").desc(nulls_first=True), "pk")) == [2, 5, 1, 4, 3]
    assert keys(books.order_by(F("rating").desc(nulls_last=True), "pk")) == [5, 1, 4, 3, 2]


def test_groups_and_defaults(books: Any) -> None:
    sizes = books.values("shelf").annotate(size=Count("pk")).values_list("size", flat=True).order_by("size")
    assert list(sizes) == [1, 2, 2]
    assert list(sizes.distinct()) == [1, 2]
    assert books.filter(shelf=9).aggregate(best=Max("rating", default=0)) == {"best": 0}


def test_the_fields_in_a_condition_on_groups_divide_them(books: Any) -> None:
    leap_day = books.filter(day=date(2024, 2, 29)).values("day").annotate(size=Count("pk"))
    for on_a_shelf in (Q(shelf=1) | Q(shelf=2), Q(shelf=1) ^ Q(shelf=2)):
        assert [group["size"] for group in leap_day.filter(Q(size__gt=5) | on_a_shelf)] == [1, 1], on_a_shelf


def test_dates_of_filtered_objects(books: Any) -> None:
    assert list(books.filter(rating=4).dates("day", "year")) == [date(2023, 1, 1), date(2024, 1, 1)]
    assert list(books.filter(title__endswith="e").dates("day", "year")) == [date(2024, 1, 1)]
    with_m = books.filter(title__contains="m").dates("day", "month", order="DESC")
    assert list(with_m) == [date(2025, 1, 1), date(2023, 12, 1)]


def test_defer_after_only(books: Any) -> None:
    assert books.only("title", "shelf").defer("shelf").first().get_deferred_fields() == {"shelf", "rating", "day"}
    assert books.only("title").defer("title", "day").first().get_deferred_fields() == {"day"}


def test_objects_that_were_never_stored(books: Any) -> None:
    with pytest.raises(ValueError, match=r"(?i)force"):
        books.get(pk=1).save(force_insert=True, update_fields=["shelf"])
    with pytest.raises(ValueError, match="deleted"):
        books.model().delete()
    with pytest.raises(ValueError, match="bulk_update"):
        books.bulk_update([books.model(shelf=9)], ["shelf"])
    assert books.bulk_update([books.model(pk=1, shelf=9), books.model(pk=99, shelf=9)], ["shelf"]) == 1
    assert keys(books.filter(shelf=9)) == [1]


def test_neighbors_with_equal_dates_are_ordered_by_key(books: Any) -> None:
    assert [books.get(pk=pk).get_next_by_day().pk for pk in (1, 2, 3)] == [2, 3, 4]
    assert [books.get(pk=pk).get_previous_by_day().pk for pk in (2, 3, 4)] == [1, 2, 3]
    assert books.get(pk=1).get_next_by_day(shelf=2).pk == 3
    with pytest.raises(books.model.DoesNotExist):
        books.get(pk=5).get_next_by_day()


def test_ignored_conflicts_include_those_within_the_batch(books: Any) -> None:
    new = [(1, "Walden"), (6, "Emma"), (7, "Beloved"), (8, "Beloved"), (7, "Middlemarch")]
    objects = [books.model(pk=pk, title=title, shelf=9, day=date(2025, 1, 1)) for pk, title in new]
    books.bulk_create(objects, ignore_conflicts=True)
    assert list(books.filter(shelf=9).values_list("pk", "title")) == [(7, "Beloved")]


@pytest.mark.usefixtures("embedded_alias")
@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize("is_written", [False, True])
def test_slices_and_distinct_values_beyond_one_page(
    reader: str, is_written: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Book 1 is on shelf 1 with rating 1. The shelves repeat after 4 books, and the ratings after 3."""
    Book.objects.bulk_create(
        [Book(pk=pk, title=str(pk), shelf=pk % 4, rating=pk % 3, day=date(2025, 1, pk)) for pk in range(1, 25)]
    )
    shrink_pages(monkeypatch)
    use_reader(monkeypatch, Book, reader)
    if is_written:  # no answer is then a snapshot of the store
        between_calls(monkeypatch, Book, lambda: Book(pk=7).touch(3600))
    books = Book.objects
    assert keys(books.order_by("-pk")[10:13]) == [14, 13, 12]
    assert keys(books.order_by("shelf", "pk")[10:14]) == [17, 21, 2, 6]
    assert keys(books.order_by("-shelf", "pk")[5:8]) == [23, 2, 6]
    assert keys(books.order_by("shelf", "-rating", "pk")[1:5]) == [20, 4, 16, 12]
    assert keys(books.filter(rating=0).order_by("-day")[2:5]) == [18, 15, 12]
    assert keys(books.filter(shelf__in=[1, 3], rating=1).order_by("pk")[1:]) == [7, 13, 19]
    assert keys(books.filter(day__gte=date(2025, 1, 20)).order_by("rating", "pk")[1:4]) == [24, 22, 20]
    assert keys(books.filter(title__endswith="2").order_by("shelf", "pk")[:2]) == [12, 2]
    assert books.filter(shelf__gte=2, rating__lt=2).count() == 8
    shelves = books.values_list("shelf", flat=True).order_by("shelf").distinct()
    assert list(shelves[1:3]) == [1, 2]
    assert list(shelves.filter(title__endswith="3")) == [1, 3]
    assert list(shelves.filter(title__in=["22", "24"])) == [0, 2]
    assert list(books.filter(title="23").dates("day", "month")) == [date(2025, 1, 1)]
    assert list(books.filter(title__endswith="9").dates("day", "week")) == [date(2025, 1, 6), date(2025, 1, 13)]
    by_rating = books.filter(rating__gt=0).values_list("rating").annotate(Count("pk")).order_by("rating")
    assert list(by_rating) == [(1, 8), (2, 8)]


def test_a_manager_keeps_to_its_alias(embedded_alias: None) -> None:
    elsewhere = Book.objects.db_manager("other")
    book = elsewhere.create(title="Emma", shelf=1, day=date(2024, 1, 1))
    assert (elsewhere.count(), Book.objects.count()) == (1, 0)
    book.save(using="default", force_insert=True)
    book.delete("other")
    assert (elsewhere.count(), Book.objects.count()) == (0, 1)
