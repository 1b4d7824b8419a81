"""The stored form, and schema changes: added and removed fields, versions and new indexes."""

from collections.abc import Callable
from typing import Any

import msgpack
import pytest
from django.db import models as f

from django_keyspace import kv
from django_keyspace.exceptions import DamagedStore, InvalidArgument
from django_keyspace.kv import registry
from django_keyspace.store.records.record import ValueType, payload_of
from tests.contract.engines import Place
from tests.kv.drift import drift, listed

Ask = Callable[..., Any]


def define(**attributes: Any) -> Any:
    """A model ``schema.Book`` as the code has it at some time: the same objects, another class."""
    meta = {"app_label": "schema", "key": "title", **attributes.pop("meta", {})}
    fields = {"title": f.CharField(max_length=50), "pages": f.IntegerField(default=0), **attributes}
    body = {"__module__": __name__, "__qualname__": "Book", "Meta": type("Meta", (), meta), **fields}
    return type(kv.Model)("Book", (kv.Model,), body)


@pytest.fixture(autouse=True)
def forget() -> Any:
    yield
    registry.forget(registry.get_model("schema.book"))


def stored(alias: Place, model: Any) -> dict[str, Any]:
    """The stored map of the only object."""
    (record,) = listed(alias.engine, model._storage().database, model._meta.record_prefix).values()
    assert record[0] == ValueType.MSGPACK
    return msgpack.unpackb(payload_of(record))


def test_the_stored_form_can_be_read_without_the_class(alias: Place) -> None:
    book = define(
        price=f.DecimalField(max_digits=6, decimal_places=2, null=True),
        printed=f.DateField(null=True),
        seen=f.DateTimeField(null=True),
        length=f.DurationField(null=True),
        number=f.UUIDField(null=True),
        cover=f.BinaryField(null=True),
        more=f.JSONField(default=dict),
    )
    book.objects.create(
        title="Emma", price="7.5", printed="1815-12-23", seen="2024-01-02T03:04:05+02:00", length="0:00:01",
        number="12345678-1234-5678-1234-567812345678", cover=b"\0\1", more={"tags": [1, None, "x"]},
    )  # fmt: skip
    assert stored(alias, book) == {
        "title": "Emma",
        "pages": 0,
        "price": "7.50",
        "printed": "1815-12-23",
        "seen": "2024-01-02T01:04:05+00:00",
        "length": 1_000_000,
        "number": "12345678-1234-5678-1234-567812345678",
        "cover": b"\0\1",
        "more": {"tags": [1, None, "x"]},
    }


def test_fields_are_added_and_removed(alias: Place, ask: Ask) -> None:
    define(author=f.CharField(max_length=50)).objects.create(title="Emma", pages=5, author="Jane")
    book = define(shelf=f.IntegerField(default=9))
    emma = ask(book.objects, "get", pk="Emma")
    assert emma.shelf == 9 and not hasattr(emma, "author")
    emma.pages = 6
    ask(emma, "save")
    assert stored(alias, book) == {"title": "Emma", "pages": 6, "author": "Jane", "shelf": 9}
    ask(emma, "incr", "pages")
    assert book.objects.filter(shelf=9).update(shelf=3) == 1
    book.objects.bulk_update([emma], ["pages"])
    ask(book(title="Emma", shelf=4), "save", force=True)
    assert stored(alias, book)["author"] == "Jane"
    assert define(author=f.CharField(max_length=50)).objects.get().author == "Jane"


def test_versions(alias: Place, ask: Ask) -> None:
    define(name=f.CharField(max_length=50)).objects.create(title="Emma", name="Austen, Jane")
    seen = []

    def upgrade(cls: Any, data: dict[str, Any], version: int) -> dict[str, Any]:
        seen.append(version)
        last, _, first = data.pop("name").partition(", ")
        return {**data, "first": first, "last": last}

    new = {"first": f.CharField(max_length=50), "last": f.CharField(max_length=50)}
    book = define(**new, upgrade=classmethod(upgrade), meta={"version": 2})
    emma = ask(book.objects, "get", pk="Emma")
    assert (emma.first, emma.last, set(seen)) == ("Jane", "Austen", {1})
    assert list(book.objects.values_list("last", flat=True)) == ["Austen"]
    assert [each.pk for each in book.objects.filter(first="Jane")] == ["Emma"]
    assert "name" in stored(alias, book)  # reading writes nothing
    ask(emma, "save")
    assert stored(alias, book) == {"title": "Emma", "pages": 0, "first": "Jane", "last": "Austen", "@version": 2}
    seen.clear()
    assert book.objects.get().first == "Jane" and seen == []
    ask(emma, "incr", "pages")
    assert stored(alias, book)["@version"] == 2


def test_an_upgrade_may_change_what_is_indexed(alias: Place, ask: Ask) -> None:
    indexed = {"indexes": ["pages"]}
    define(meta=indexed).objects.create(title="Emma", pages=5)

    def upgrade(cls: Any, data: dict[str, Any], version: int) -> dict[str, Any]:
        return {**data, "pages": data["pages"] * 10}

    book = define(upgrade=classmethod(upgrade), meta={**indexed, "version": 2})
    emma = book.objects.get(pk="Emma")
    ask(emma, "save")
    assert emma.pages == 50 and drift(alias.engine, book) == []
    ask(emma, "delete")
    assert drift(alias.engine, book) == []


def test_upgrade_must_return_data(alias: Place, ask: Ask) -> None:
    define().objects.create(title="Emma")
    book = define(upgrade=classmethod(lambda cls, data, version: None), meta={"version": 2})
    with pytest.raises(InvalidArgument, match=r"schema.Book.upgrade\(\) must return the data as a dict"):
        ask(book.objects, "get", pk="Emma")


def test_older_class_preserves_newer_fields(alias: Place, ask: Ask) -> None:
    define(first=f.CharField(max_length=9, default=""), meta={"version": 2}).objects.create(title="Emma", first="Jane")
    old = define()
    ask(old.objects.get(), "incr", "pages")
    assert stored(alias, old) == {"title": "Emma", "pages": 1, "first": "Jane", "@version": 2}


def test_a_new_index_is_not_used_before_it_is_complete(alias: Place, ask: Ask) -> None:
    define().objects.create(title="Emma", pages=5)
    book = define(meta={"indexes": ["pages"]})
    assert [each.pk for each in book.objects.filter(pages=5)] == ["Emma"]  # found without it
    ask(book(title="Persuasion", pages=5), "save")  # in the index from now on
    assert [each.pk for each in book.objects.filter(pages=5)] == ["Emma", "Persuasion"]
    storage = book._storage()
    assert storage._run(storage.schema.read())[1].ready == frozenset()
    book.objects.all().delete()
    assert drift(alias.engine, book) == []


def test_a_class_that_does_not_know_an_index_drops_it(alias: Place, ask: Ask) -> None:
    indexed = define(meta={"indexes": ["pages"]})
    indexed.objects.create(title="Emma", pages=5)
    plain = define()
    ask(plain.objects.get(), "incr", "pages")  # would leave the index stale if it were still trusted
    again = define(meta={"indexes": ["pages"]})
    assert [each.pk for each in again.objects.filter(pages=6)] == ["Emma"]
    assert list(again.objects.filter(pages=5)) == []
    storage = again._storage()
    assert storage._run(storage.schema.read())[1].ready == frozenset()


def test_other_objects_entry_is_kept_while_an_index_is_built(alias: Place, ask: Ask) -> None:
    before = define()
    before.objects.bulk_create([before(title=title, pages=5) for title in ("a", "b", "c", "d")])
    book = define(meta={"unique": ["pages"]})
    first, *others = book.objects.all()
    ask(first, "save")  # the first of those with the value gets the entry
    for other in others:
        with pytest.raises(kv.DuplicateValue):
            ask(other, "save")
    ask(others[0], "delete")
    assert ask(others[1], "touch", 100) and book.objects.filter(pk="d").delete()[0] == 1
    others[1].pages = 6
    ask(others[1], "save")
    with pytest.raises(kv.DuplicateValue):
        ask(book(title="e", pages=5), "save")
    assert drift(alias.engine, book) == []


def test_new_version_rebuilds_indexes(alias: Place, ask: Ask) -> None:
    indexed = {"indexes": ["pages"]}
    define(meta=indexed).objects.create(title="Emma", pages=5)

    def upgrade(cls: Any, data: dict[str, Any], version: int) -> dict[str, Any]:
        return {**data, "pages": data["pages"] * 10}

    book = define(upgrade=classmethod(upgrade), meta={**indexed, "version": 2})
    assert [each.pk for each in book.objects.filter(pages=50)] == ["Emma"]  # not by the index, which has 5
    assert list(book.objects.filter(pages=5)) == []


def test_foreign_record_is_reported(alias: Place, ask: Ask) -> None:
    book = define()
    key = book._storage().meta.record_key(book._meta.make_key("Emma"))
    for payload in (b"\xc1", msgpack.packb([1])):
        alias.engine.execute("set", book._storage().database, key, (int(ValueType.MSGPACK), 0, payload), None, "always")
        with pytest.raises(DamagedStore, match=r"is not an object of schema.Book"):
            ask(book.objects, "get", pk="Emma")


def test_deleting_many_removes_the_entries_of_every_kind_of_index(alias: Place, ask: Ask) -> None:
    book = define(
        isbn=f.IntegerField(null=True, unique=True),
        weight=f.FloatField(db_index=True),
        price=f.DecimalField(max_digits=6, decimal_places=2, db_index=True),
        in_print=f.BooleanField(),
        meta={"indexes": ["pages", ("in_print", "title")]},
    )
    book.objects.bulk_create(
        book(title=f"t{n}", pages=n % 7 - 3, isbn=n if n % 2 else None, weight=n / 4, price=n % 5, in_print=n % 3 > 0)
        for n in range(2_100)
    )
    assert ask(book.objects.filter(weight__gte=10), "delete")[0] == 2_060
    assert drift(alias.engine, book) == [] and book.objects.count() == 40


def test_deleting_many_copes_with_objects_that_lack_an_indexed_field(alias: Place) -> None:
    old = define()
    old.objects.bulk_create(old(title=f"t{n}") for n in range(3))
    book = define(year=f.IntegerField(default=1815, db_index=True))
    book.objects.create(title="new")
    assert book.objects.all().delete()[0] == 4 and drift(alias.engine, book) == []


def test_deleting_many_reports_a_damaged_record_and_deletes_nothing(alias: Place) -> None:
    book = define(meta={"indexes": ["pages"]})
    book.objects.bulk_create(book(title=title) for title in "abc")
    database, prefix = book._storage().database, book._meta.record_prefix
    key = sorted(listed(alias.engine, database, prefix))[1]
    alias.engine.execute("set", database, key, (int(ValueType.MSGPACK), 0, b"\x92\x01"), None, "always")
    with pytest.raises(DamagedStore, match="keyspace_check_models"):
        book.objects.all().delete()
    assert len(listed(alias.engine, database, prefix)) == 3
