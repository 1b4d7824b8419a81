"""``memoize`` with Django's settings, models and argument types."""

import asyncio
from collections import OrderedDict, namedtuple
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, IntFlag, StrEnum
from hashlib import sha256
from itertools import count
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from asgiref.sync import async_to_sync
from django.core.cache import cache, caches
from django.db.models import Choices, FileField, IntegerChoices, IntegerField, Model, TextChoices
from django.http import QueryDict
from django.test import override_settings
from django.test.utils import isolate_apps
from django.utils import translation
from django.utils.functional import SimpleLazyObject
from django.utils.safestring import mark_safe

from django_keyspace.backend import memoize
from django_keyspace.exceptions import InvalidArgument

OURS = "django_keyspace.backend.KeyspaceCache"
Size = TextChoices("Size", "S L")
Rank = IntegerChoices("Rank", "LOW HIGH")
Row = namedtuple("Row", "pk")


@pytest.fixture(autouse=True)
def _site(settings: Any, store_folder: Path) -> None:
    settings.CACHES = {name: {"BACKEND": OURS, "LOCATION": f"{store_folder}-{name}"} for name in ("default", "other")}


def counter(prefix: str = "f", alias: str = "default", **options: Any) -> Any:
    """Return a memoized function whose result tells which computation it came from."""
    calls = count(1)
    return caches[alias].memoize(timedelta(minutes=5), prefix=prefix, **options)(lambda argument: next(calls))


@pytest.mark.parametrize("backend", [OURS, "django.core.cache.backends.locmem.LocMemCache"])
def test_overridden_settings_are_followed(backend: str, store_folder: Path) -> None:
    function, other, calls = counter(lock=True), counter(alias="other"), count(1)

    @cache.memoize(prefix="async")
    async def coroutine() -> int:
        return next(calls)

    async def use() -> list[int]:
        return [await coroutine(), await coroutine(), await coroutine.ainvalidate_all(), await coroutine()]

    assert (function(0), other(0)) == (1, 1)
    with override_settings(CACHES={"default": {"BACKEND": backend, "LOCATION": str(store_folder)}}):
        assert [function(0), function(0), function.invalidate(0), function(0)] == [2, 2, True, 3]
        assert [function.invalidate_all(), function(0)] == [1, 4]
        assert asyncio.run(use()) == [1, 1, 1, 2]
        assert [other(0), other(0)] == [2, 3], "an alias that is gone caches nothing"
    assert (function(0), other(0), cache.count()) == (1, 1, 1)


def test_subclasses_have_their_own_results() -> None:
    class Document:
        @classmethod
        @cache.memoize(prefix="kind")
        def kind(cls) -> str:
            return cls.__name__

        @cache.memoize(prefix="title", key=lambda self: 1)
        def title(self) -> str:
            return type(self).__name__

    class Memo(Document):
        pass

    for cls in (Document, Memo):
        assert cls.kind() == cls().title() == cls.__name__
    assert Document.title.cache_key(Document()) == "title(1)"
    assert Document.title.invalidate(SimpleLazyObject(Memo)) and Document.title.invalidate_all() == 1


@isolate_apps("django_keyspace")
def test_django_types_work_as_arguments() -> None:
    class User(Model):
        class Meta:
            app_label = "django_keyspace"

    class Group(Model):
        class Meta:
            app_label = "django_keyspace"

    def arguments() -> list[object]:
        archived = User(pk=1)
        archived._state.db = "archive"
        return [
            User(pk=1), User(pk=2), archived, Group(pk=1), User, Group, Size.S, Size.L, Rank.HIGH, 1,
            "<b>", mark_safe("<b>"), QueryDict("a=1&a=2"), QueryDict("a=2"), Row(1), (1,), Path("a"), range(3),
            OrderedDict(a=1, b=2), OrderedDict(b=2, a=1),
        ]  # fmt: skip

    function = counter()
    for _ in range(2):
        assert list(map(function, arguments())) == list(range(1, len(arguments()) + 1))
    assert function(SimpleLazyObject(lambda: User(pk=2))) == 2
    with translation.override("de"):
        assert function(translation.gettext_lazy("Yes")) == function("Ja")
    for refused in (User(), User.objects.all()):
        with pytest.raises(InvalidArgument, match="key="):
            function(refused)


class Landing(date, Choices):
    FIRST = 1969, 7, 20, "Apollo 11"


@pytest.mark.parametrize(
    ("given", "loaded"),
    [
        (Size.S, "S"),
        (Rank.LOW, 1),
        (Landing.FIRST, date(1969, 7, 20)),
        (StrEnum("Colour", "RED").RED, "red"),
        (IntFlag("Right", "READ WRITE")(3), 3),
        ({Size.S: [Rank.LOW]}, {"S": [1]}),
        (SimpleLazyObject(lambda: Size.S), "S"),
        (frozenset({1}), {1}),
        (datetime(2030, 1, 1, tzinfo=ZoneInfo("UTC")), datetime(2030, 1, 1, tzinfo=UTC)),
    ],
    ids=lambda value: "lazy" if type(value) is SimpleLazyObject else repr(value),
)
def test_equal_arguments_invalidate_each_other(given: object, loaded: object) -> None:
    function = counter()
    assert [function(given), function.invalidate(loaded), function(loaded)] == [1, True, 2]
    assert [asyncio.run(function.ainvalidate(given)), function.invalidate(given), function(loaded)] == [True, False, 3]


@pytest.mark.parametrize("options", [{}, {"key": lambda argument: argument}])
@pytest.mark.parametrize("wrap", [lambda each: each, lambda each: {each: "long " * 50, 10: 0}, lambda each: {each, 10}])
def test_each_class_of_choices_has_its_own_result(wrap: Any, options: dict[str, Any]) -> None:
    function, equals = counter(**options), [wrap(each) for each in (Rank.LOW, IntegerChoices("Status", "PAID").PAID, 1)]
    assert [*map(function, equals * 2), function(wrap(Rank.HIGH))] == [1, 2, 3, 1, 2, 3, 4]
    assert function.invalidate(wrap(1))
    assert [*map(function, equals), function(wrap(Rank.HIGH)), function.invalidate_all()] == [5, 6, 7, 4, 4]


@pytest.mark.parametrize("options", [{}, {"reverse_key_function": lambda key: key[::-1]}])
def test_a_value_invalidates_its_member_if_keys_lose_their_prefix(settings: Any, options: dict[str, Any]) -> None:
    reversing = {"KEY_FUNCTION": lambda key, prefix, version: key[::-1], "OPTIONS": options}
    settings.CACHES = {"default": settings.CACHES["default"] | reversing}
    function = counter()
    assert [function(Rank.LOW), function.invalidate(1), function(Rank.LOW)] == [1, True, 2]


def test_a_helper_of_a_method_refuses_an_argument_in_the_place_of_self() -> None:
    class Report:
        @cache.memoize(prefix="total", key=lambda self, year=2000: year)
        def total(self, year: int = 2000) -> int:
            return year

        @classmethod
        @cache.memoize(prefix="rate")
        def rate(cls, year: int = 2000) -> int:
            return year

    report = Report()
    for method, receivers in ((report.total, (report, None)), (Report.rate, (Report,))):
        for helper in (method.invalidate, method.cache_key, lambda year: asyncio.run(method.ainvalidate(year))):  # noqa: B023
            with pytest.raises(InvalidArgument, match="2024 was passed as"):
                helper(2024)
        for receiver in receivers:
            assert method(2024) == 2024 and method.invalidate(receiver, 2024)


def test_invalidate_deletes_first_and_writes_no_more_without_members(monkeypatch: pytest.MonkeyPatch) -> None:
    function, sent = counter(), []
    function(1)
    send = cache._send_operation
    monkeypatch.setattr(cache, "_send_operation", lambda *call: sent.append(call[:2]) or send(*call))
    assert function.invalidate(1)
    assert sent == [("delete", 0), ("at", "safe")]


class Styled(type):
    @cache.memoize()
    def title(cls, size: int = 1) -> int:
        return size

    @staticmethod
    @cache.memoize()
    def badge(cls: str, size: int = 1) -> str:  # noqa: PLW0211
        return cls * size


def test_a_helper_accepts_other_meanings_of_cls() -> None:
    button = Styled("Button", (), {})
    assert button.title() == 1 and Styled.title.invalidate(button)
    assert Styled.badge("btn") == "btn" and Styled.badge.invalidate("btn")


def test_arguments_that_a_function_can_tell_apart_keep_their_own_keys() -> None:
    noon = datetime(2030, 1, 1, 12, tzinfo=UTC)
    arguments = [
        1, 1.0, True, Decimal(1), Decimal("1.00"), Decimal("sNaN"), Enum("Plain", "ONE").ONE,
        noon, noon.astimezone(ZoneInfo("Asia/Tokyo")), noon.astimezone(ZoneInfo("Europe/London")),
    ]  # fmt: skip
    assert len(set(map(counter().cache_key, arguments))) == len(arguments)


def test_a_method_that_choices_inherit_has_results_for_each_class() -> None:
    class Labelled(IntegerChoices):
        @cache.memoize(prefix="badge")
        def badge(self) -> str:
            return self.label

    class Priority(Labelled):
        HIGH = 1

    class Portion(Labelled):
        SMALL = 1

    assert (Priority.HIGH.badge(), Portion.SMALL.badge()) == ("High", "Small")
    assert Labelled.badge.invalidate(Portion.SMALL)


def test_annotations_may_name_what_is_not_defined() -> None:
    names: dict[str, Any] = {"cache": cache, "__name__": "shop"}
    source = "@cache.memoize()\ndef rate(day: dates.Day, unit: Unit | None = None) -> list[Later]: return [day]"
    exec(compile(source, "shop.py", "exec", dont_inherit=True), names)
    assert (names["rate"](1), names["rate"].cache_key(1)) == ([1], "shop.rate(day=1,unit=None)")


def test_a_frozendict_has_the_key_of_the_equal_dict() -> None:
    function = counter("filtered")
    assert function(frozendict(a=1, b=frozendict())) == 1
    assert function({"b": {}, "a": 1}) == 1
    assert function(frozendict(a=2, b={})) == 2


def test_all_results_of_one_function_can_be_invalidated() -> None:
    function, neighbour = counter("total", version=3), counter("totals", version=3)
    assert [function(1), function("with spaces"), neighbour(1)] == [1, 2, 1]
    assert function.invalidate_all() == 2
    assert [function(1), function("with spaces"), neighbour(1)] == [3, 4, 1]


@isolate_apps("django_keyspace")
def test_equal_model_instances_share_a_key(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    class Member(Model):
        class Meta:
            app_label = "django_keyspace"

        @cache.memoize(prefix="kind")
        def kind(self) -> str:
            return type(self).__name__

    class Editor(Member):
        class Meta:
            proxy = True
            app_label = "django_keyspace"

    class Router:
        def db_for_write(self, model: Any, instance: Any) -> str | None:
            return "default" if instance._state.db == "replica" else None

    def loaded_from(database: str) -> Member:
        member = Member(pk=1)
        member._state.db = database
        return member

    settings.DATABASE_ROUTERS = [Router()]
    for name, entry in {"replica": {}, "mirror": {"TEST": {"MIRROR": "default"}}, "shard": {}}.items():
        monkeypatch.setitem(settings.DATABASES, name, entry)
    function = counter()
    equal = [Member(pk=1), Member(pk="1"), Editor(pk=1), *map(loaded_from, ["default", "replica", "mirror"])]
    assert set(map(function, equal)) == {1}
    assert function(loaded_from("shard")) == 2, "another database has other rows"
    assert [Member(pk=1).kind(), Editor(pk=1).kind()] == ["Member", "Editor"]


@pytest.fixture
def product_model() -> Iterator[Any]:
    with isolate_apps("django_keyspace"):

        class Product(Model):
            price = IntegerField(default=3)
            photo = FileField()

            class Meta:
                app_label = "django_keyspace"

        yield Product


@pytest.mark.parametrize("options", [{}, {"serializer": "json"}, {"evictable": False}], ids=str)
@pytest.mark.parametrize("way", [{}, {"lock": True}, {"stale_timeout": 60}, {"key": lambda item: item}], ids="".join)
def test_a_result_follows_the_fields_of_its_argument(
    product_model: Any, settings: Any, store_folder: Path, options: Any, way: Any
) -> None:
    settings.CACHES = {"default": {"BACKEND": OURS, "LOCATION": str(store_folder), "OPTIONS": options}}
    function = counter(**way)
    old, same, new = (product_model(pk=1, price=price, photo="a.png") for price in (3, 3, 4))
    assert same.photo.name == "a.png"  # this replaces the text with a file object
    assert [function(item) for item in (old, same, new, new)] == [1, 1, 2, 2]
    assert [function.invalidate(old), function(new), function(old)] == [True, 3, 4]


@pytest.mark.parametrize("serializer", ["pickle", "json", "raw"])
@pytest.mark.parametrize("result", [b"\x89PNG\n\xff", b"", 'a "p\xe9ar"\n', 3, 3.0, True], ids=ascii)
def test_a_plain_result_for_an_object_needs_no_serializer(
    product_model: Any, settings: Any, store_folder: Path, serializer: str, result: object
) -> None:
    options = {"serializer": serializer}
    settings.CACHES = {"default": {"BACKEND": OURS, "LOCATION": str(store_folder), "OPTIONS": options}}
    computed_prices = []

    @cache.memoize(prefix="label")
    def label(item: Any) -> object:
        computed_prices.append(item.price)
        return result

    for price in (3, 3, 4):
        returned = label(product_model(pk=1, price=price))
        assert (type(returned), returned) == (type(result), result)
    assert computed_prices == [3, 4]


def hashed_key(key: str, prefix: str, version: int) -> str:
    return sha256(key.encode()).hexdigest()


@pytest.fixture(params=["listed", "hashed", "durable listed", "durable hashed"])
def kind_of_alias(request: Any, settings: Any, store_folder: Path) -> str:
    entry = {"BACKEND": OURS, "LOCATION": str(store_folder), "OPTIONS": {"evictable": "durable" not in request.param}}
    settings.CACHES = {"default": entry | ({"KEY_FUNCTION": hashed_key} if "hashed" in request.param else {})}
    return request.param


def test_the_key_of_a_call_with_an_object_names_its_result(product_model: Any, kind_of_alias: str) -> None:
    function, item = counter(), product_model(pk=1)
    assert function(item) == 1
    assert cache.get(function.cache_key(item)) == 1
    cache.set(function.cache_key(item), "prepared")
    assert function(item) == "prepared"


@pytest.mark.parametrize("way", [{}, {"lock": True}, {"stale_timeout": 60}], ids="".join)
@pytest.mark.parametrize("is_async", [False, True])
def test_results_for_a_changing_object(product_model: Any, kind_of_alias: str, way: Any, is_async: bool) -> None:
    calls = count(1)

    async def coroutine(item: Any) -> int:
        return next(calls)

    memoized = cache.memoize(60, prefix="f", **way)(coroutine if is_async else lambda item: next(calls))
    function = async_to_sync(memoized) if is_async else memoized
    invalidate = async_to_sync(memoized.ainvalidate) if is_async else memoized.invalidate
    items = [product_model(pk=1, price=price) for price in range(3)]
    assert function(product_model(pk=2)) == 1
    assert [(function(item), function(item)) for item in items] == [(2, 2), (3, 3), (4, 4)]
    stored = [cache.get(memoized.cache_key(item)) for item in items]
    assert stored == ([None, None, 4] if "durable" in kind_of_alias else [2, 3, 4])
    assert invalidate(product_model(pk=1, price=9))
    assert [function(items[2]), function(product_model(pk=2))] == [5, 1]


def test_a_partial_and_a_whole_object_each_keep_their_result(product_model: Any) -> None:
    function = counter()
    partial = product_model.from_db("default", ["id", "photo"], [1, ""])
    assert [function(item) for item in (partial, product_model(pk=1)) * 2] == [1, 2, 1, 2]


def test_an_excluded_field_does_not_count(product_model: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memoize, "excluded_fields", {("django_keyspace.product", "price")})
    function = counter()
    items = [product_model(pk=1, price=3), product_model(pk=1, price=4), product_model(pk=1, photo="a.png")]
    assert list(map(function, items)) == [1, 1, 2]


def test_only_what_a_key_function_returns_counts(product_model: Any) -> None:
    function = counter(key=lambda item: item.pk)
    assert [function(product_model(pk=1, price=price)) for price in (3, 4)] == [1, 1]


def test_two_copies_of_an_object_count_in_their_places(product_model: Any) -> None:
    rise = cache.memoize(prefix="rise")(lambda old, new: new.price - old.price)
    low, high = product_model(pk=1, price=3), product_model(pk=1, price=4)
    assert [rise(low, high), rise(high, low), rise(new=low, old=high)] == [1, -1, -1]


async def test_objects_in_containers_and_of_coroutines_count_too(product_model: Any) -> None:
    @cache.memoize(prefix="total")
    async def total(basket: dict[str, list[Any]]) -> int:
        return sum(item.price for item in basket["items"])

    totals = [await total({"items": [product_model(pk=1, price=price)]}) for price in (3, 4)]
    assert totals == [3, 4]


def test_objects_that_a_key_function_equates_share_a_result(product_model: Any) -> None:
    function = counter(key=lambda item: "all")
    assert [function(product_model(pk=pk, price=pk)) for pk in (1, 2, 1)] == [1, 1, 1]


@pytest.mark.parametrize("is_async", [False, True])
def test_a_generation_outlasts_its_results_by_an_hour(product_model: Any, kind_of_alias: str, is_async: bool) -> None:
    async def coroutine(item: Any) -> int:
        return 1

    memoized = cache.memoize(60, prefix="f", stale_timeout=30)(coroutine if is_async else lambda item: 1)
    function = async_to_sync(memoized) if is_async else memoized
    function(product_model(pk=1, price=1))
    if "hashed" not in kind_of_alias:
        assert all(80 < cache.ttl(key) <= 90 for key in cache.keys("*"))
        return
    generation_key = memoized.cache_key(product_model(pk=1)).partition("~")[0] + "~fields"
    assert 3680 < cache.ttl(generation_key) <= 3690
    # A later result needs its generation for its whole life.
    cache.touch(generation_key, 20)
    function(product_model(pk=1, price=2))
    assert 3680 < cache.ttl(generation_key) <= 3690
    if "durable" in kind_of_alias:
        assert 3680 < cache.ttl(generation_key + "-latest") <= 3690


class WithoutRepr:
    pass


@pytest.mark.parametrize("kind_of_alias", ["hashed"], indirect=True)
@pytest.mark.parametrize("is_async", [False, True])
def test_a_result_of_0_19_0_is_not_taken_for_a_generation(
    product_model: Any, kind_of_alias: str, is_async: bool
) -> None:
    calls, item = count(1), product_model(pk=1)

    async def coroutine(item: Any) -> int:
        return next(calls)

    memoized = cache.memoize(60, prefix="f")(coroutine if is_async else lambda item: next(calls))
    function = async_to_sync(memoized) if is_async else memoized
    former_key = memoized.cache_key(item).partition("~")[0] + "~fields"
    cache.set(former_key, [{}, WithoutRepr()])
    assert [function(item), function(item)] == [1, 1]
    assert isinstance(cache.get(former_key), str)


def test_a_key_function_can_make_an_excluded_field_count(product_model: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memoize, "excluded_fields", {("django_keyspace.product", "price")})
    function = counter(key=lambda item: (item, item.price))
    assert [function(product_model(pk=1, price=price)) for price in (3, 3, 4)] == [1, 1, 2]
