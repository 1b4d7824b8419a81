"""The names of tags."""

import datetime
import uuid
from decimal import Decimal
from typing import Any

import pytest
from django.db import models
from django.template import Context, Engine
from django.test.utils import isolate_apps
from django.utils.functional import SimpleLazyObject

from django_keyspace import kv, tags
from django_keyspace.backend.tagging.computations import Computation
from django_keyspace.backend.tagging.names import dependency_names, names_of
from django_keyspace.backend.tagging.tables import tracked_tags
from django_keyspace.exceptions import InvalidArgument

KEY = uuid.UUID(int=0xABC)
NOON = datetime.datetime(2024, 5, 1, 12, tzinfo=datetime.UTC)


class Size(models.IntegerChoices):
    LARGE = 7


class AnonymousUser:
    """Django's own cannot be imported without its app."""

    is_anonymous = True


def model(name: str, base: type = models.Model, **fields: Any) -> Any:
    meta = type("Meta", (), {"app_label": "django_keyspace"})
    return type(name, (base,), {"__module__": __name__, "Meta": meta, **fields})


@pytest.mark.parametrize(
    ("field", "loaded", "spellings"),
    [
        (models.IntegerField(primary_key=True), 7, ["7", "07", 7.0, Decimal("7.0"), Size.LARGE]),
        (models.CharField(primary_key=True), "7", [7, Size.LARGE]),
        (models.UUIDField(primary_key=True), KEY, [KEY.hex, str(KEY).upper(), KEY.int]),
        (models.DecimalField(primary_key=True, max_digits=5, decimal_places=2), Decimal("1.50"), ["1.5", 1.5]),
        (models.DateField(primary_key=True), NOON.date(), ["2024-5-1", datetime.datetime(2024, 5, 1)]),
        (models.DateTimeField(primary_key=True), NOON, ["2024-05-01T14:00+02:00", "2024-05-01 21:00"]),
        (models.BinaryField(primary_key=True), b"k", [memoryview(b"k"), bytearray(b"k")]),
    ],
)
@isolate_apps("django_keyspace")
def test_one_row_has_one_tag(settings: Any, field: Any, loaded: object, spellings: list[object]) -> None:
    settings.USE_TZ, settings.TIME_ZONE = True, "Asia/Tokyo"
    row = model("Spelled", key=field)
    detail = model("SpelledDetail", row=models.OneToOneField(row, models.CASCADE, primary_key=True))
    pair = model(
        "SpelledPair",
        pk=models.CompositePrimaryKey("row", "number"),
        row=models.ForeignKey(row, models.CASCADE),
        number=models.IntegerField(),
    )
    child = model("SpelledChild", row)
    if " " not in str(loaded):
        assert names_of(row(pk=loaded)) == {f"django_keyspace.spelled:{loaded}"}
    for spelling in spellings:
        assert names_of([row(pk=spelling), detail(pk=spelling)]) == names_of([row(pk=loaded), detail(pk=loaded)])
        assert names_of(pair(pk=(spelling, "1"))) == names_of(pair(pk=(loaded, 1)))
        assert names_of(child(pk=spelling)) == names_of(child(pk=loaded, key=loaded))


@isolate_apps("django_keyspace")
def test_a_model_that_invalidates_nothing_is_refused() -> None:
    forgotten, watched, tracked, manual = map(model, ["Forgotten", "Watched", "Followed", "OnlyInvalidated"])
    tags.register(watched)
    tracked_tags.add("django_keyspace.followed")
    try:
        names_of(manual)
        dependency_names(["text", watched, model("WatchedChild", watched), tracked])
        assert dependency_names(tracked(pk=1)) == {"django_keyspace.followed", "django_keyspace.followed:1"}
        assert dependency_names(watched(pk=1)) == {"django_keyspace.watched:*", "django_keyspace.watched:1"}
        for tag in (SimpleLazyObject(lambda: forgotten(pk=1)), forgotten(pk=2), forgotten):
            with pytest.raises(InvalidArgument, match=r"django_keyspace.Forgotten .* tags.track\(\)"):
                dependency_names([tag])
    finally:
        tracked_tags.remove("django_keyspace.followed")


@isolate_apps("django_keyspace")
def test_a_template_may_depend_on_nothing_an_unsaved_object_or_a_class() -> None:
    class ShownScore(kv.Model):
        class Meta:
            app_label = "django_keyspace"

    brand = model("Brand", key=models.UUIDField(primary_key=True, default=uuid.uuid4))
    country = model("Country", code=models.CharField(primary_key=True))
    item = model("Item", brand=models.OneToOneField(brand, models.SET_NULL, null=True))
    tags.register(item, brand, country, ShownScore)
    context = {"pear": item(pk=1), "draft": item(), "some": [None, item(pk=2)]}
    context |= {"Item": item, "Brand": brand, "Country": country, "Score": ShownScore, "score": ShownScore(pk=3)}
    engine = Engine(libraries={"keyspace": "django_keyspace.templatetags.keyspace"})

    def tags_of(arguments: str) -> set[str]:
        with Computation() as computation:
            engine.from_string("{% load keyspace %}{% depends_on " + arguments + " %}").render(Context(context))
        return {name.removeprefix("django_keyspace.") for name in computation.names if name != "django_keyspace.item:*"}

    assert tags_of("pear pear.brand pear.brand.item None some 'prices'") == {"item:1", "item:2", "prices"}
    context |= {"nothing": SimpleLazyObject(lambda: None), "user": SimpleLazyObject(AnonymousUser)}
    assert tags_of("nothing user pear") == {"item:1"}
    assert tags_of("draft") == tags_of("Item") == {"item"}
    assert tags_of("Brand Country Score score") >= {"brand", "country", "shownscore", "shownscore:3"}


def test_a_lazy_object_stands_for_what_it_wraps() -> None:
    user = SimpleLazyObject(AnonymousUser)  # request.user of a visitor
    assert names_of(user) == dependency_names([user]) == set()
    assert names_of([user, SimpleLazyObject(lambda: ["prices"])]) == {"prices"}
    with pytest.raises(InvalidArgument, match="must be text"):
        names_of(SimpleLazyObject(lambda: 7))
