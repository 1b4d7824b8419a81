"""After a change of the class, old objects stay right, or a check and the query name the command that repairs them."""

import contextlib
import datetime
import io
import uuid
from decimal import Decimal
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import models as f
from django.db.models.functions import Now

from django_keyspace import kv
from django_keyspace._platform import IS_WINDOWS
from django_keyspace.exceptions import NoSpace
from django_keyspace.kv.integration import checks
from django_keyspace.kv.upkeep import field_migration, key_migration
from django_keyspace.store.records.record import ValueType
from tests.kv.changed_classes import alone as alone
from tests.kv.changed_classes import define, erase, records, run
from tests.kv.drift import drift

pytestmark = pytest.mark.usefixtures("embedded_alias", "no_waiting_for_readers")
both_releases = pytest.mark.parametrize("has_layout", [True, False], ids=["today", "0.1.0"])


def reindex(model: Any, *flags: str, needed: bool = True) -> str:
    hints = [message.hint for message in checks.check_objects_on_migrate(databases=["default"])]
    assert ["keyspace_reindex changed.Item" in hint for hint in hints] == [True] * needed
    said = run(*flags)
    assert checks.check_objects() == [] and drift(model._storage().alias_state.engine, model) == []
    return said


def store(field: Any, values: Any, has_layout: bool = True) -> Any:
    model = define(x=field)
    model.objects.bulk_create(model(x=value) for value in values)
    if not has_layout:
        erase(model, model._meta.schema_key + b"layout")
    return model


@both_releases
@pytest.mark.parametrize(
    ("before", "stored", "after", "wanted"),
    [
        (f.SlugField(), "ba", f.SlugField(unique=True), "ab"),
        (f.SlugField(unique=True), "ba", f.SlugField(), "ab"),
        (f.SlugField(), ["10", "9"], f.IntegerField(db_index=True), [9, 10]),
        (f.IntegerField(unique=True), [10, 9], f.TextField(unique=True), ["10", "9"]),
        (f.IntegerField(db_index=True), [2, 1], f.FloatField(db_index=True), [1.0, 2.0]),
        (f.FloatField(db_index=True), [0.1], f.DecimalField(db_index=True), [Decimal("0.1")]),
        (
            f.DateTimeField(db_index=True),
            ["2024-01-02T03:00Z"],
            f.DateField(db_index=True),
            [datetime.date(2024, 1, 2)],
        ),
        (f.TextField(db_index=True), "a", f.BinaryField(db_index=True), [b"a"]),
    ],
)
def test_changed_field_type(before: Any, stored: Any, after: Any, wanted: Any, has_layout: bool) -> None:
    store(before.clone(), stored, has_layout)
    model = define(x=after.clone())
    for is_repaired in (False, True):
        assert [repr(each.x) for each in model.objects.order_by("x")] == list(map(repr, wanted))
        assert ("index x" in model.objects.filter(x=wanted[0]).explain()) == is_repaired
        model.objects.get(x=wanted[0]).save()
        reindex(model, needed=not is_repaired)


def test_a_changed_type_without_time_zones(settings: Any) -> None:
    settings.USE_TZ = False
    store(f.IntegerField(db_index=True), [10, 9])
    assert define(x=f.TextField(db_index=True)).objects.get(x="9").pk == 2


def test_an_index_of_times_from_before_use_tz(settings: Any) -> None:
    settings.TIME_ZONE = "Asia/Tokyo"
    settings.USE_TZ = False
    store(f.DateTimeField(db_index=True), ["2024-01-02T12:00"])
    settings.USE_TZ = True
    model = define(x=f.DateTimeField(db_index=True))
    assert model.objects.get(x="2024-01-02T03:00Z").pk == 1
    reindex(model)
    assert model.objects.get(x="2024-01-02T03:00Z").pk == 1


def test_an_added_time_stamp_that_allows_none_is_not_invented_by_a_read() -> None:
    store(f.IntegerField(), [1])
    model = define(x=f.IntegerField(), seen=f.DateTimeField(auto_now=True, null=True))
    assert model.objects.get().seen is None


def test_a_value_that_cannot_be_converted() -> None:
    store(f.TextField(), ["1.5"])
    with pytest.raises(kv.ModelChanged, match=r"'1\.5'.*upgrade\(\).*keyspace_reindex"):
        define(x=f.IntegerField()).objects.get()
    upgrade = classmethod(lambda cls, data, version: data | {"x": Decimal(data["x"]) * 2})
    model = define({"version": 2}, x=f.DecimalField(db_index=True), upgrade=upgrade)
    reindex(model)
    assert model.objects.get(x=3).pk == 1


@both_releases
def test_a_unique_field_that_is_no_longer_null(has_layout: bool) -> None:
    store(f.IntegerField(null=True, unique=True), [1, None], has_layout)
    model = define(x=f.IntegerField(unique=True))
    assert len(model.objects.order_by("x")) == 2
    with pytest.raises(CommandError, match="Not ready"):
        reindex(model)
    reindex(model := define(x=f.IntegerField(unique=True, default=5)))
    assert [each.x for each in model.objects.order_by("x")] == [1, 5]


@both_releases
def test_computed_defaults_are_stable(has_layout: bool, ask: Any) -> None:
    store(f.IntegerField(), range(4), has_layout)
    made, seen = f.DateTimeField(auto_now_add=True), f.DateTimeField(db_default=Now())
    model = define(link=f.UUIDField(default=uuid.uuid4, unique=True), made=made, seen=seen)
    found = [ask(model.objects, "get", pk=1), ask(model.objects, "get", pk=2), ask(model(pk=3), "refresh")]
    ask(found[0], "save")
    reindex(model)
    assert [model.objects.get(link=each.link, made=each.made, seen=each.seen) for each in found] == found
    assert model.objects.get(pk=4).link == model.objects.get(pk=4).link


@both_releases
@pytest.mark.parametrize("kind", [f.IntegerField, f.TextField])
def test_changing_the_primary_key_and_back(kind: Any, has_layout: bool) -> None:
    store(f.IntegerField(db_index=True), [2, 3, 1, 9], has_layout).objects.get(x=3).touch(100)
    model = define(x=kind(primary_key=True), id=f.IntegerField(null=True, unique=True))
    for use in (lambda: model.objects.get(pk=1), model.objects.count, model(x=7).save):
        with pytest.raises(kv.ModelChanged, match=r"keyspace_reindex changed\.Item"):
            use()
    reindex(model)
    assert [(each.id, bool(each.ttl())) for each in model.objects.all()] == [
        (3, False),
        (1, False),
        (2, True),
        (4, False),
    ]
    model.objects.create(x=7)
    reindex(model := define(x=f.IntegerField()))
    assert list(model.objects.values_list()) == [(1, 2), (2, 3), (3, 1), (4, 9), (5, 7)]


def test_a_key_with_duplicates_moves_nothing() -> None:
    store(f.IntegerField(), [7, 5, 5])
    with pytest.raises(CommandError, match="occurs twice"):
        reindex(define(x=f.IntegerField(primary_key=True)))
    assert list(define(x=f.IntegerField()).objects.values_list()) == [(1, 7), (2, 5), (3, 5)]


def test_an_interrupted_move_is_resumed(monkeypatch: pytest.MonkeyPatch) -> None:
    old, moves = store(f.IntegerField(), [7, 8]), [key_migration._move]
    model = define(x=f.IntegerField(primary_key=True))
    with monkeypatch.context() as patch, pytest.raises(IndexError):
        patch.setattr(key_migration, "_move", lambda *arguments: moves.pop()(*arguments))  # noqa: PLW0108
        reindex(model)
    with pytest.raises(kv.ModelChanged):
        old.objects.create(x=1)
    for use in (lambda: model.objects.get(pk=8), model(x=8).save):
        with pytest.raises(kv.ModelChanged):
            use()
    reindex(model)
    assert [each.pk for each in model.objects.all()] == [7, 8]


@pytest.mark.parametrize("number", [3, 2_100])
def test_an_index_that_an_earlier_release_left_incomplete(number: int) -> None:
    old = store(f.IntegerField(unique=True), range(number), has_layout=False)
    erase(old, old._meta.indexes["x"].entry({"x": number - 1}, b""))
    erase(old, old._meta.sequence_key)
    model = define(x=f.IntegerField(unique=True))
    assert model.objects.create(x=-1).pk == number + 1
    reindex(model)
    assert model.objects.get(x=number - 1).pk == number


@pytest.mark.skipif(IS_WINDOWS, reason="a store on Windows has shorter keys")
def test_a_full_store_of_an_earlier_release(settings: Any) -> None:
    settings.CACHES = {"default": settings.CACHES["default"] | {"OPTIONS": {"model_prefix": "", "max_bytes": 2**19}}}
    old = store(f.SlugField(), "a")
    with pytest.raises(NoSpace):
        for _ in range(1_000):
            old.objects.create(x="x" * 3_000)
    erase(old, old._meta.schema_key + b"layout")
    model = define(x=f.SlugField())
    assert "index x" in model.objects.filter(x="a").explain()
    assert model.objects.filter(x="a").delete()[0] == 1


@pytest.mark.parametrize("has_record", [True, False], ids=["today", "0.2.0"])
def test_an_undeclared_rename_loses_nothing(has_record: bool) -> None:
    old = store(f.IntegerField(), [5, 6, 7])
    if not has_record:
        erase(old, old._storage().codec.fields.key)
    model = define(y=f.IntegerField(default=0))
    for use in (model.objects.first, model.objects.create, run):
        with pytest.raises((kv.ModelChanged, CommandError), match=r"x seems to have been renamed to y.*db_column='x'"):
            use()
    run("--keep", "x")
    model.objects.filter(pk=2).update(y=9)
    model = define(y=f.IntegerField(default=0, db_column="x"))
    assert list(model.objects.values_list("y", flat=True)) == [5, 9, 7]
    reindex(model)
    assert records(model) == [{"id": 1, "y": 5}, {"id": 2, "y": 9}, {"id": 3, "y": 7}]


def test_an_undeclared_rename_can_be_rolled_back_and_declared() -> None:
    store(f.IntegerField(), [5])
    define(y=f.IntegerField(default=0))
    run("--keep", "x")
    assert "renamed" not in reindex(define(x=f.IntegerField()))
    run("--discard", "y")
    reindex(model := define(y=f.IntegerField(default=0, db_column="x")))
    assert records(model) == [{"id": 1, "y": 5}]


def test_a_removed_field_is_deleted_only_on_request() -> None:
    store(f.IntegerField(), [5])
    assert "keeping 1 value of the removed field x. Pass --discard x" in reindex(define(y=f.TextField()))
    assert "--discard z: no object has" in run("--discard", "z")
    reindex(model := define(x=f.IntegerField(default=0)), "--discard", "x")
    assert records(model) == [{"id": 1, "x": 5, "y": ""}]
    assert "converted 1 object, and deleted the values of y (1)" in run("--discard", "y")
    assert records(model) == [{"id": 1, "x": 5}] and "nothing to build" in run("--discard", "y")


def cents(places: int, **options: Any) -> Any:
    return f.DecimalField(max_digits=9, decimal_places=places, **options)


@pytest.mark.parametrize(
    ("wide", "values", "narrow", "narrowed"),
    [
        (cents(2), ["1.26", "1.2"], cents(1, db_index=True), "1.3"),
        (f.FloatField(), [1.26, 0.1], cents(1), "1.3"),
        (f.IntegerField(), [2**53 + 1, 3], f.FloatField(), 2.0**53),
        (f.IntegerField(), [5, 1], f.BooleanField(), True),
        (f.TextField(), ["007", "8"], f.IntegerField(), 7),
        (f.DateTimeField(), ["2024-01-02T03:00Z", "2024-01-02T00:00Z"], f.DateField(db_index=True), "2024-01-02"),
        (f.DateTimeField(), ["2024-01-02T03:00Z"], f.TimeField(), "03:00:00"),
        (f.JSONField(), ["123", "text"], f.TextField(db_index=True), "123"),
        (f.JSONField(), [123], f.TextField(), "123"),
        (f.JSONField(), [{"a": 1}], f.TextField(), '{"a": 1}'),
        (f.JSONField(), ["123", 4], f.IntegerField(), 123),
    ],
)
def test_values_are_narrowed_only_on_request(wide: Any, values: list[Any], narrow: Any, narrowed: Any) -> None:
    before = list(store(wide.clone(), values).objects.values_list())
    assert "keeping 1 value of x that its type cannot hold" in reindex(define(x=narrow.clone()))
    assert "keeping 1 value of x" in run("--all")
    reindex(model := define(x=wide.clone()))
    assert list(model.objects.values_list()) == before
    assert "rounded or cut 1 value of x" in reindex(model := define(x=narrow.clone()), "--narrow", "x")
    assert records(model)[0]["x"] == narrowed and "--narrow x: no field" in run("--narrow", "x")


def test_none_is_kept_in_a_field_without_a_default() -> None:
    store(f.IntegerField(null=True), [None, 1])
    assert "keeping None in x of 1 object" in reindex(model := define(x=f.IntegerField(db_index=True)))
    assert [each.x for each in model.objects.order_by("x")] == [None, 1]


def test_none_is_kept_in_a_blank_field_that_has_no_empty_text() -> None:
    code = type("Code", (f.TextField,), {"empty_strings_allowed": False})
    store(code(null=True), [None])
    reindex(model := define(x=code(blank=True)))
    assert model.objects.get().x is None


def test_only_text_from_during_a_rollback_is_parsed() -> None:
    store(f.JSONField(), ["123", "true", [1]])
    reindex(old := define(x=f.TextField()))
    old.objects.filter(pk=2).update(x="[2]")
    for each in old.objects.all():
        each.save()
    reindex(model := define(x=f.JSONField()))
    assert records(model) == [{"id": n, "x": x} for n, x in enumerate(["123", [2], [1]], 1)]


STORED_WITH_FORMER_FIELDS = {
    b"mchanged.item\0": b"\x81\xa7indexes\x80",
    b"mchanged.item\0fields": b"\x84\xa6format\x01\xa7version\x01\xa6fields\x82\xa2id\x94\xa2id\xa3int\xc2\xc0"
    b"\xa1x\x94\xa1x\xa3str\xc2\xc0\xa6former\x81\xa4gone\x94\xa1c\xa3int\xc2\xc0",
    b"mchanged.item\0layout": b"\x85\xa6format\x01\xa3key\x92\x01\x92\xa2id\xa3int\xabdefinitions\x80\xa6filled\x80"
    b"\xa8verified\xc3",
    b"rchanged.item\0!\x01": b"\x84\xa2id\x01\xa5@json\x81\xa1x\xa3123\xa1x\xa3123\xa4gone\x07",
}
"""What 0.4.0 stores once a JSONField has become a TextField, and a field with the column ``c`` was removed."""


def test_stored_sample_with_former_fields() -> None:
    storage = (model := define(x=f.JSONField(), back=f.IntegerField(db_column="c")))._storage()
    pairs = [(key, (ValueType.MSGPACK.value, 0, payload)) for key, payload in STORED_WITH_FORMER_FIELDS.items()]
    storage._send_operation("set_many", storage.database, pairs, None)
    reindex(model)
    assert records(model) == [{"id": 1, "x": "123", "back": 7}]


def test_a_key_is_narrowed_only_if_it_stays_distinct() -> None:
    old = store(cents(2, primary_key=True), ["1.26", "1.27"])
    model = define(x=cents(1, primary_key=True))
    for flags, reason in (((), "Not ready"), (("--narrow", "x"), "occurs twice")):
        with pytest.raises(CommandError, match=reason):
            run(*flags)
    old.objects.get(x="1.27").delete()
    reindex(model, "--narrow", "x")
    assert model.objects.get(x="1.3")


def test_a_dry_run_prints_the_plan_and_writes_nothing() -> None:
    old = define(a=cents(2), b=f.TextField(), c=f.BooleanField(default=True), d=f.BooleanField(default=True))
    old.objects.bulk_create([old(a="1.26"), old(a="1.2")])
    model = define(a=cents(1), e=f.TextField(db_column="b"), g=f.IntegerField(default=0, db_index=True))
    before = list(model._storage().pages(b""))
    assert run("--dry-run", "--narrow", "a", "--discard", "c").replace("changed.Item: ", "").splitlines() == [
        "keeping 2 values of the removed field d. Pass --discard d to delete them.",
        "would convert 2 of 2 objects.",
        "would store the default as 2 values of g.",
        "would move 2 values of b to its new name.",
        "would convert 2 values of a.",
        "would round or cut 1 value of a.",
        "would delete 2 values of c.",
        "would build the index on g for 2 objects.",
    ]
    assert list(model._storage().pages(b"")) == before


@pytest.mark.parametrize("writes", range(12))
def test_an_interrupted_run_can_be_repeated(writes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_keyspace.kv.committed.PAGE_ROWS", 1)
    old = define(a=f.TextField(db_column="c"), gone=f.IntegerField(default=1), kept=f.IntegerField(default=2))
    old.objects.bulk_create([old(a='"12"'), old(a='"\\"b\\""'), old(a="[1]")])
    storage, left = (model := define(b=f.JSONField(db_column="c")))._storage(), iter(range(writes))
    send = storage._send_operation

    def failing(name: str, *arguments: Any) -> Any:
        if name in ("atomic", "set_many") and next(left, None) is None:
            raise KeyboardInterrupt
        return send(name, *arguments)

    with monkeypatch.context() as patch, contextlib.suppress(KeyboardInterrupt):
        patch.setattr(storage, "_send_operation", failing)
        run("--discard", "gone")
        assert writes > 6
    run("--discard", "gone")
    assert records(model) == [{"id": n, "b": b, "kept": 2} for n, b in enumerate(["12", '"b"', [1]], 1)]
    assert checks.check_objects() == []


@pytest.mark.parametrize("column", [None, "c"])
@pytest.mark.parametrize("default", [0, lambda: 0], ids=["constant", "computed"])
def test_old_and_new_classes_share_a_renamed_field(column: str | None, default: Any) -> None:
    old = store(f.IntegerField(db_column=column, default=default, db_index=True), [0] * 5)
    new = define(y=f.IntegerField(db_column=column or "x", default=default, db_index=True))
    total = 0
    for stored_name in "xy":
        for writer, name in ((new, "y"), (old, "x"), (new, "y")):
            total += 1
            assert writer.objects.get(pk=1).incr(name) == total
            added = writer.objects.create(**{name: 100})
            assert old.objects.get(x=100).pk == new.objects.get(y=100).pk == added.pk
            assert old.objects.get(x=total).pk == new.objects.get(y=total).pk == 1
            assert {tuple(each) for each in records(new)} == {("id", stored_name)}
            writer.objects.filter(pk=added.pk).delete()
        reindex(new)


def test_old_and_new_classes_share_a_renamed_key() -> None:
    old = store(f.IntegerField(primary_key=True), [1])
    new = define(y=f.IntegerField(primary_key=True, db_column="x"))
    for number in (2, 4):
        new.objects.create(y=number), old.objects.create(x=number + 1)
        assert old.objects.get(x=number).x + 1 == new.objects.get(y=number + 1).y
        reindex(new, needed=number == 2)
    assert records(new) == [{"y": number} for number in range(1, 6)]


def test_a_write_learns_that_the_values_have_moved() -> None:
    store(f.IntegerField(db_column="c"), [5])
    worker = define(y=f.IntegerField(db_column="c"))
    worker.objects.create(y=6)
    reindex(model := define(y=f.IntegerField(db_column="c")))
    worker.objects.create(y=7)
    assert [each["y"] for each in records(model)] == [5, 6, 7]


def test_a_rename_in_a_store_without_a_field_record() -> None:
    old = store(f.IntegerField(), [5])
    erase(old, old._storage().codec.fields.key)
    model = define(y=f.IntegerField(db_column="x"))
    model.objects.create(y=6)
    assert [each["x"] for each in records(model)] == [5, 6]
    reindex(model)
    assert records(model) == [{"id": 1, "y": 5}, {"id": 2, "y": 6}]


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_name_with_the_values_of_another_column_is_refused(is_removed: bool) -> None:
    define(x=f.IntegerField(), y=f.IntegerField()).objects.create(x=1, y=2)
    if is_removed:
        reindex(define(y=f.IntegerField()))
    model = define(x=f.IntegerField(db_column="y"), **{} if is_removed else {"y": f.IntegerField(db_column="x")})
    for use in (model.objects.get, run):
        with pytest.raises((kv.ModelChanged, CommandError), match="--discard x with a class that has no field x"):
            use()
    reindex(define(y=f.IntegerField()), "--discard", "x", needed=not is_removed)
    assert define(x=f.IntegerField(db_column="y")).objects.get().x == 2


def test_a_renamed_field_is_read_before_the_command_runs() -> None:
    store(f.IntegerField(db_column="c", db_index=True), [5, 6])
    model = define(y=f.IntegerField(db_column="c", db_index=True, default=0))
    assert model.objects.filter(y=5).update(y=0) == 1
    assert [each.y for each in model.objects.all()] == [0, 6]
    reindex(model)
    assert records(model) == [{"id": 1, "y": 0}, {"id": 2, "y": 6}]


def test_objects_that_old_code_wrote_after_the_command() -> None:
    old = store(f.IntegerField(), [5])
    reindex(model := define(y=f.IntegerField(db_column="x"), z=f.BooleanField(default=True)))
    old.objects.create(x=6)
    reindex(model, needed=False)
    assert records(model) == [{"id": 1, "y": 5, "z": True}, {"id": 2, "y": 6, "z": True}]


@pytest.mark.parametrize(
    ("before", "stored", "after", "reason"),
    [
        (f.TextField(), ["1", "many"], f.IntegerField(), "has the value 'many'"),
        (f.IntegerField(), [1, -1], f.PositiveIntegerField(), "not between 0"),
        (f.IntegerField(), [1, 100], f.DecimalField(max_digits=3, decimal_places=1), "more than 3 digits"),
        (f.IntegerField(null=True), [1, None], f.FloatField(), "Give it a default"),
    ],
)
def test_one_value_that_does_not_fit_stops_all_changes(before: Any, stored: Any, after: Any, reason: str) -> None:
    unchanged, errors = records(store(before.clone(), stored)), io.StringIO()
    model = define(x=after.clone(), y=f.BooleanField(default=True))
    with pytest.raises(CommandError, match="Not ready"):
        call_command("keyspace_reindex", "--narrow", "x", verbosity=0, stderr=errors)
    assert "Item 2:" in errors.getvalue() and reason in errors.getvalue() and records(model) == unchanged


@pytest.mark.parametrize("flags", [(), ("--narrow", "x")])
def test_none_becomes_the_default_once_there_is_one(flags: tuple[str, ...]) -> None:
    store(f.IntegerField(null=True), [None, 1])
    assert "keeping None in x of 1 object, so save() fails" in reindex(define(x=f.IntegerField()))
    model = define(x=f.IntegerField(default=5, db_index=True))
    assert "no field" not in reindex(model, *flags)
    model.objects.get(x=5).save()


def test_backfilled_values_match_a_migration() -> None:
    store(f.TextField(null=True), [None]).objects.get().touch(100)
    both, seen = f.IntegerField(default=1, db_default=2), f.DateField(auto_now=True, null=True)
    reindex(model := define(x=f.TextField(blank=True), both=both, seen=seen), "--narrow", "x")
    obj = model.objects.get()
    assert (obj.x, obj.both, type(obj.seen)) == ("", 2, datetime.date) and 0 < obj.ttl() <= 100


def test_an_upgrade_is_stored_and_older_code_leaves_it_alone() -> None:
    store(f.IntegerField(), [5])
    upgrade = classmethod(lambda cls, data, version: data | {"y": data["x"]})
    reindex(model := define({"version": 2}, y=f.IntegerField(), upgrade=upgrade), "--discard", "x")
    reindex(define(x=f.IntegerField(default=0)))
    assert records(model) == [{"@version": 2, "id": 1, "y": 5}]


def test_a_write_during_the_conversion_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    store(f.TextField(), ["1", "2"])
    model, rewrite = define(x=f.IntegerField()), field_migration.rewrite

    def after_writes(*arguments: Any) -> Any:
        model.objects.filter(pk=1).update(x=f.F("x") + 10)
        model.objects.filter(pk=2).delete()
        return rewrite(*arguments)

    monkeypatch.setattr(field_migration, "rewrite", after_writes)
    reindex(model)
    assert records(model) == [{"id": 1, "x": 11}]
