"""``migrate`` fails if a change of a class would hide data or leave a unique field unenforced, and otherwise passes."""

from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.db import models as f

from django_keyspace import kv
from django_keyspace.kv import registry
from django_keyspace.kv.access.storage import storage_of
from django_keyspace.kv.codec.codec import RECORD_TAG
from django_keyspace.kv.schema.index_status import PLACED_FORMAT
from django_keyspace.store.records.record import payload_of
from tests.kv.changed_classes import alone as alone
from tests.kv.changed_classes import define, run

pytestmark = pytest.mark.usefixtures("embedded_alias", "transactional_db", "no_waiting_for_readers")


def migrate() -> None:
    call_command("migrate", verbosity=0)


def refusal() -> str:
    with pytest.raises(CommandError) as caught:
        migrate()
    return str(caught.value)


def text(**options: Any) -> Any:
    return f.TextField(**options)


@pytest.mark.parametrize("is_recorded", [True, False])
def test_a_renamed_field(is_recorded: bool) -> None:
    if not is_recorded:  # the field is added later, and the command never runs
        define().objects.create()
    define(last_name=text()).objects.create(last_name="Miller")
    define(surname=text())
    assert "db_column='last_name'" in refusal()
    model = define(surname=text(db_column="last_name"))
    migrate()
    assert model.objects.last().surname == "Miller"


def test_a_field_that_replaces_another_and_the_return_to_the_older_class() -> None:
    define(fax=text()).objects.create(fax="1")
    model = define(email=text())
    assert "--keep fax" in refusal()
    run("--keep", "fax")
    migrate()
    model.objects.create(email="a")
    model = define(fax=text())
    migrate()
    assert list(model.objects.values_list("fax", flat=True)) == ["1", ""]


def test_ordinary_changes_pass() -> None:
    define(a=text(), b=text()).objects.create()
    for fields in (
        {"a": text(), "b": text(), "c": text()},
        {"a": text(db_index=True), "b": text()},
        {"a": text()},
        {"a": text(), "n": f.IntegerField(default=0)},
        {"a": text(), "b": text()},
    ):
        model = define(**fields)
        migrate()
        assert model.objects.exists()


def test_older_code_may_meet_fields_that_were_added_without_the_command() -> None:
    define().objects.create()
    define(a=text()).objects.create()
    define(a=text(), b=text()).objects.create()
    model = define(a=text())
    migrate()
    assert model.objects.count() == 3


def test_older_code_may_return_to_a_model_that_was_changed_while_empty() -> None:
    define(a=text()).objects.create().delete()
    define(b=text()).objects.create()
    model = define(a=text())
    migrate()
    assert model.objects.count() == 1


def test_a_new_unique_field() -> None:
    define(login=text(unique=True))
    migrate()
    define(login=text()).objects.create(login="admin")
    model = define(login=text(unique=True))
    assert "login is unique" in refusal() and "keyspace_reindex changed.Item" in refusal()
    run()
    migrate()
    with pytest.raises(kv.DuplicateValue):
        model.objects.create(login="admin")


def test_a_renamed_class() -> None:
    (old := define({"app_label": "former"}, name=text())).objects.create()
    registry.forget(old)
    define(other=text())
    migrate()  # the class was deleted, and another one is new
    define(name=text(), added=text())
    with pytest.raises(CommandError, match=r"Meta\.prefix = 'former\.item'"):
        run()
    assert "Meta.prefix = 'former.item'" in refusal()
    model = define({"prefix": "former.item"}, name=text())
    migrate()
    assert model.objects.exists()


def test_a_new_alias(settings: Any, tmp_path: Path) -> None:
    settings.CACHES = settings.CACHES | {"new": settings.CACHES["default"] | {"LOCATION": str(tmp_path / "new")}}
    define().objects.create()
    define({"using": "new"})
    assert "Meta.using = 'default'" in refusal() and not (tmp_path / "new").exists()
    run("--keep", "changed.item")
    migrate()
    assert define().objects.count() == 1


def test_a_model_that_is_used_only_through_using_has_not_moved(settings: Any, tmp_path: Path) -> None:
    entries = {name: settings.CACHES["default"] | {"LOCATION": str(tmp_path / name)} for name in ("west", "east")}
    settings.CACHES = settings.CACHES | entries
    define().objects.using("west").create()
    migrate()
    define({"using": "west"})
    migrate()
    define({"using": "east"})
    assert "Meta.using = 'west'" in refusal()


PLACED_KEY = b"mchanged.item\0placed:default"
PLACED_SAMPLES = {1: b"\x81\xa6format\x01"}
"""The payload of each format. These bytes are in stores, so they must never change."""


def test_the_stored_note_of_a_placed_model(settings: Any, tmp_path: Path) -> None:
    settings.CACHES = settings.CACHES | {"west": settings.CACHES["default"] | {"LOCATION": str(tmp_path / "west")}}
    model = define()
    model.objects.using("west").create()
    storage = storage_of(model, "west")
    record = storage._send_operation("get", storage.database, PLACED_KEY)
    assert payload_of(record) == PLACED_SAMPLES[PLACED_FORMAT]
    storage._send_operation("delete", storage.database, PLACED_KEY)
    assert "Meta.using = 'west'" in refusal()  # as for the objects of 0.19.0
    for payload in PLACED_SAMPLES.values():
        storage._send_operation("set_many", storage.database, [(PLACED_KEY, (RECORD_TAG, 0, payload))], None)
        migrate()


def test_the_copy_that_a_moved_model_has_left_belongs_to_no_other(settings: Any, tmp_path: Path) -> None:
    settings.CACHES = settings.CACHES | {"new": settings.CACHES["default"] | {"LOCATION": str(tmp_path / "new")}}
    define({"app_label": "notes"}, name=text()).objects.create()
    moved = define({"app_label": "notes", "using": "new"}, name=text())
    try:
        moved.objects.create()
        define(name=text(), author=text())
        migrate()
    finally:
        registry.forget(moved)
