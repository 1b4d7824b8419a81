"""A nightly ``keyspace_dump_models`` keeps the earlier file after the store was lost."""

import contextlib
import itertools
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from django_keyspace.exceptions import NoConnection
from django_keyspace.kv.committed import CommittedRecords
from django_keyspace.testing import running_cluster, running_node
from django_keyspace.tools.transfer.model_loading import Loader
from tests.kv.samples import Note, Person
from tests.management.conftest import KINDS, Ran, alias_at, run

pytestmark = pytest.mark.node
HEADINGS = {
    1: "",
    2: ', "format": 2, "last_id": 10',
    3: ', "format": 3, "alias": "default", "model_prefix": "", "last_id": 10',
}


@pytest.fixture(params=KINDS)
def lose_store(request: pytest.FixtureRequest, tmp_path: Path, settings: Any) -> Iterator[Callable[[], None]]:
    numbers = itertools.count()
    with contextlib.ExitStack() as stack:

        def lose() -> None:
            stack.close()
            location = str(tmp_path / str(next(numbers)))
            if request.param != "folder":
                location = stack.enter_context(
                    running_node() if request.param == "node" else running_cluster(1)
                ).location
            settings.CACHES = {"default": alias_at(location)}

        lose()
        yield lose


def dump(file: Path) -> Ran:
    return run("keyspace_dump_models", "samples.Person", "samples.Note", "-o", file)


def lines(file: Path) -> dict[str, int]:
    return {one.suffix: one.read_text().count("\n") for one in file.parent.glob(f"{file.name}*")}


def add_people(*numbers: int) -> None:
    Person.objects.bulk_create(Person(name=f"p{number}", email=f"{number}@example.org") for number in numbers)


def test_each_night_after_a_loss(lose_store: Callable[[], None], tmp_path: Path) -> None:
    file = tmp_path / "dump"
    file.touch(0o600)
    add_people(*range(10))
    assert dump(file).code == 0
    lose_store()
    assert dump(file).code == 1 and lines(file) == {"": 10}
    for night in range(1, 6):
        add_people(night)
        assert "is a new store" in str(dump(file).error) and lines(file) == {"": 10, ".new": night}
    add_people(6)
    assert "dump.old" in dump(file).err and lines(file) == {"": 6, ".new": 5, ".old": 10}
    Person.objects.exclude(pk="p1").delete()
    assert dump(file).code == 0 and lines(file) == {"": 1, ".new": 5, ".old": 10}
    assert len({one.stat().st_mode for one in tmp_path.glob("dump*")}) == 1


def test_a_loss_that_looks_like_a_deletion(lose_store: Callable[[], None], tmp_path: Path) -> None:
    file = tmp_path / "dump"
    add_people(*range(10))
    dump(file)
    lose_store()
    add_people(1)
    os.utime(file, (time.time() + 60,) * 2)
    assert "far fewer objects of samples.Person" in dump(file).err
    Person.objects.all().delete()
    assert dump(file).code == 0 and lines(file) == {"": 0, ".prev": 10}


def test_deleting_objects_with_automatic_ids_is_no_loss(lose_store: Callable[[], None], tmp_path: Path) -> None:
    file = tmp_path / "dump"
    Note.objects.bulk_create(Note() for _ in range(10))
    dump(file)
    Note.objects.exclude(pk=1).delete()
    assert dump(file).code == 0 and lines(file) == {"": 1}


@pytest.mark.parametrize("version", HEADINGS)
def test_a_dump_that_was_fetched_after_the_loss(version: int, lose_store: Callable[[], None], tmp_path: Path) -> None:
    file = tmp_path / "dump"
    Note.objects.bulk_create(Note() for _ in range(10))
    dump(file)
    lose_store()
    Note.objects.create()
    assert HEADINGS[3] in file.read_text()
    file.write_text(file.read_text().replace(HEADINGS[3], HEADINGS[version]))
    assert dump(file).code == 1 and lines(file) == {"": 10, ".new": 1}
    file.with_suffix(".new").replace(file)
    assert dump(file).code == 0 and lines(file) == {"": 1}


@pytest.mark.parametrize("version", HEADINGS)
def test_each_format_loads(version: int, tmp_path: Path, settings: Any) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "store", model_prefix="west")}
    file = tmp_path / "dump"
    file.write_text('{"model": "samples.note", "pk": 7, "fields": {"text": "old"}' + HEADINGS[version] + "}\n")
    assert run("keyspace_load_models", file).code == 0 and Note.objects.get(pk=7).text == "old"


@pytest.mark.parametrize("objects", [0, 1])
@pytest.mark.parametrize(
    ("alias", "prefix", "is_guarded"), [("west", None, False), ("default", "west", False), ("default", "", True)]
)
def test_only_the_same_origin_is_guarded(
    alias: str, prefix: str | None, is_guarded: bool, objects: int, tmp_path: Path, settings: Any
) -> None:
    file = tmp_path / "dump"
    settings.CACHES = {"default": alias_at(tmp_path / "first")}
    Note.objects.bulk_create(Note() for _ in range(10))
    dump(file)
    settings.CACHES = settings.CACHES | {alias: alias_at(tmp_path / "second", model_prefix=prefix)}
    Note.objects.using(alias).bulk_create(Note() for _ in range(objects))
    assert run("keyspace_dump_models", "samples.Note", "--alias", alias, "-o", file).code == is_guarded
    assert lines(file)[""] == 10 if is_guarded else lines(file) == {"": objects}


@pytest.mark.parametrize("command", [["keyspace_dump_models", "samples.Note", "-o"], ["keyspace_load_models"]])
def test_an_outage_is_not_blamed_on_the_file(command: list[str], tmp_path: Path, settings: Any) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "store")}
    file = tmp_path / "dump"
    file.write_text('{"model": "samples.note", "pk": 7, "fields": {"text": "old"}}\n')
    outage = NoConnection("No node answers.")
    with (
        patch.object(CommittedRecords, "number_of_records", side_effect=outage),
        patch.object(Loader, "flush", side_effect=outage),
    ):
        ran = run(*command, file)
    assert ran.error.removeprefix(f"{file}: ").startswith("No node answers.")


@pytest.mark.parametrize("new_objects", [0, 5])
@pytest.mark.parametrize("flags", [[], ["--alias", "records"]])
def test_a_model_that_moved_without_its_objects(
    flags: list[str], new_objects: int, tmp_path: Path, settings: Any
) -> None:
    file = tmp_path / "dump"
    settings.CACHES = {"default": alias_at(tmp_path / "first")}
    Note.objects.bulk_create(Note() for _ in range(3))
    dump(file)
    settings.CACHES = {"default": alias_at(tmp_path / "gone"), "records": alias_at(tmp_path / "second")}
    Note.objects.using("records").bulk_create(Note() for _ in range(new_objects))
    with patch.object(Note._meta, "using", "records"):
        first, second = (run("keyspace_dump_models", "samples.Note", "-v0", "-o", file, *flags) for _ in range(2))
    assert first.code == 0 and "dump.samples.note.prev" in first.err and not second.err
    assert lines(file) == {"": new_objects, ".prev": 3} and not (tmp_path / "gone").exists()


@pytest.mark.parametrize("new_objects", [0, 1])
def test_a_model_whose_objects_are_still_in_the_cache(new_objects: int, tmp_path: Path, settings: Any) -> None:
    file = tmp_path / "dump"
    settings.CACHES = {"default": alias_at(tmp_path / "first"), "records": alias_at(tmp_path / "second")}
    Note.objects.bulk_create(Note() for _ in range(3))
    dump(file)
    Note.objects.using("records").bulk_create(Note() for _ in range(new_objects))
    with patch.object(Note._meta, "using", "records"):
        ran = run("keyspace_dump_models", "samples.Note", "--alias", "records", "-o", file)
    assert lines(file) == {"": new_objects, ".prev": 3} and "dump.samples.note.prev" in ran.err


def test_a_changed_model_prefix_keeps_the_earlier_dump(tmp_path: Path, settings: Any) -> None:
    file = tmp_path / "dump"
    settings.CACHES = {"default": alias_at(tmp_path / "store")}
    Note.objects.create()
    dump(file)
    settings.CACHES = {"default": alias_at(tmp_path / "store", model_prefix="west")}
    assert "dump.prev" in dump(file).err and lines(file) == {"": 0, ".prev": 1}


def test_sites_are_exported_in_turn_without_a_warning(tmp_path: Path, settings: Any) -> None:
    file, sites = tmp_path / "dump", {"default": 1, "west": 10}
    settings.CACHES = {alias: alias_at(tmp_path / alias) for alias in sites}
    for alias, objects in sites.items():
        Note.objects.using(alias).bulk_create(Note() for _ in range(objects))
    for alias in [*sites] * 2:
        assert not run("keyspace_dump_models", "samples.Note", "-v0", "--alias", alias, "-o", file).err
        assert lines(file) == {"": sites[alias]}
