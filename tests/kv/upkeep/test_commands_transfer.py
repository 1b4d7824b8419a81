"""``keyspace_dump_models`` and ``keyspace_load_models``: objects round-trip, and bad lines are reported."""

import datetime
import gzip
import io
import json
import sys
import uuid
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError
from django.db import models as f

from django_keyspace import kv
from django_keyspace._platform import IS_WINDOWS
from django_keyspace.exceptions import UnknownOutcome
from django_keyspace.kv import registry
from django_keyspace.tools.transfer import model_loading
from tests.kv.changed_classes import erase
from tests.kv.drift import drift
from tests.kv.samples import Note, Person, Visit, people

pytestmark = pytest.mark.usefixtures("embedded_alias")
MOMENT = datetime.datetime(2024, 5, 6, 7, 8, 9, 123456, tzinfo=datetime.UTC)
HOUR = datetime.timedelta(hours=1)


@pytest.fixture
def everything() -> Iterator[Any]:
    """A model with a field of every kind."""

    class Everything(kv.Model):
        name = f.CharField(max_length=30)
        moment = f.DateTimeField(null=True)
        day = f.DateField(null=True)
        time = f.TimeField(null=True)
        length = f.DurationField(null=True)
        price = f.DecimalField(max_digits=8, decimal_places=3, null=True)
        weight = f.FloatField(null=True)
        number = f.BigIntegerField(null=True)
        yes = f.BooleanField(null=True)
        identity = f.UUIDField(null=True)
        data = f.BinaryField(null=True)
        tags = f.JSONField(null=True)
        text = f.TextField(null=True)
        address = f.GenericIPAddressField(null=True)
        file = f.FileField(null=True)
        touched = f.DateTimeField(auto_now=True)

        class Meta:
            app_label = "transfer"
            key = "name"
            indexes = ["moment", "length"]

    yield Everything
    registry.forget(Everything)


def dump(*labels: str, **options: Any) -> list[dict[str, Any]]:
    out = io.StringIO()
    call_command("keyspace_dump_models", *labels, stdout=out, stderr=io.StringIO(), **options)
    return [json.loads(line) for line in out.getvalue().splitlines()]


def load(*files: Any, **options: Any) -> str:
    out = io.StringIO()
    call_command("keyspace_load_models", *map(str, files), stdout=out, stderr=io.StringIO(), no_color=True, **options)
    return out.getvalue()


@pytest.fixture
def written(tmp_path: Path) -> Any:
    """Writes lines into a file."""

    def write(*lines: Any) -> Path:
        file = tmp_path / "objects.jsonl"
        texts = [line if isinstance(line, bytes) else json.dumps(line).encode() for line in lines]
        file.write_bytes(b"\n".join(texts) + b"\n")
        return file

    return write


def note(pk: Any, **more: Any) -> dict[str, Any]:
    return {"model": "samples.note", "pk": pk, "fields": {"text": f"note {pk}"}, **more}


def test_every_field_round_trips(everything: Any, tmp_path: Path) -> None:
    values = {
        "moment": MOMENT,
        "day": datetime.date(1815, 12, 23),
        "time": datetime.time(1, 2, 3, 456789),
        "length": datetime.timedelta(days=-1, microseconds=7),
        "price": Decimal("12.340"),
        "weight": 0.1,
        "number": -(2**63),
        "yes": False,
        "identity": uuid.UUID(int=7),
        "data": b"\0\xff",
        "tags": {"a": [1, None, "ü\n\u2028"]},
        "text": 'line\nline "\u2028" ü',
        "address": "::1",
        "file": "some/file.txt",
    }
    everything(name="full", **values).save()
    everything(name="empty").save()
    touched = {obj.pk: obj.touched for obj in everything.objects.all()}
    file = tmp_path / "dump.jsonl"
    call_command("keyspace_dump_models", "transfer", output=str(file), stderr=io.StringIO())
    assert file.read_bytes().count(b"\n") == 2 and list(tmp_path.glob("*.new")) == []
    everything.objects.all().delete()
    assert load(file) == "Loaded 2 objects.\n"
    full, empty = everything.objects.get(pk="full"), everything.objects.get(pk="empty")
    assert {name: getattr(full, name) for name in values} == values
    assert type(full.price) is Decimal and str(full.price) == "12.340"
    assert [getattr(empty, name) or None for name in values] == [None] * len(values)
    assert {obj.pk: obj.touched for obj in (full, empty)} == touched  # stored as it was, without auto_now
    assert [obj.pk for obj in everything.objects.filter(moment=MOMENT)] == ["full"]
    assert drift(everything._storage().alias_state.engine, everything) == []


def test_lines_use_djangos_format() -> None:
    Note(id=7, text="seven", rank=3).save()
    Visit(day=datetime.date(2024, 1, 2), number=5, page="/").save()
    heading = {"format": 3, "alias": "default", "model_prefix": ""}
    assert dump("samples.Note", "samples.visit") == [
        {"model": "samples.note", "pk": 7, "fields": {"text": "seven", "rank": 3}, **heading, "last_id": 7},
        {"model": "samples.visit", "pk": ["2024-01-02", 5], "fields": {"page": "/"}, **heading},
    ]


def test_all_models_in_pages(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, only_models: Any) -> None:
    only_models("samples")
    monkeypatch.setattr("django_keyspace.kv.committed.PAGE_ROWS", 5)
    before = [(obj.pk, obj.email, obj.seen, obj.balance, obj.tags) for obj in people()]
    Visit(day=datetime.date(2024, 1, 2), number=5, page="/").save()
    file = tmp_path / "all.jsonl"
    err = io.StringIO()
    call_command("keyspace_dump_models", output=str(file), stderr=err)
    assert err.getvalue() == f"Wrote 13 objects to {file}.\n"
    load(file, using="other")
    assert [obj.page for obj in Visit.objects.using("other").all()] == ["/"]
    found = Person.objects.using("other").order_by("name")
    assert [(obj.pk, obj.email, obj.seen, obj.balance, obj.tags) for obj in found] == before
    assert dump("samples", using="other") == [
        line | {"alias": "other"} if "alias" in line else line for line in dump("samples")
    ]


def test_timeouts(written: Any) -> None:
    storage = Note._storage()
    Note(id=1).save(timeout=3600)
    Note(id=2).save()
    soon, never = dump("samples.note")
    deadline = datetime.datetime.fromisoformat(soon["expires"])
    assert deadline.timestamp() * 1000 == pytest.approx(Note.objects.get(pk=1)._state.deadline_ms, abs=0.5)
    assert "expires" not in never
    past = {"expires": (deadline - 2 * HOUR).isoformat()}
    said = load(written(soon | {"pk": 2}, never | {"pk": 1}, note(3, **past), note(4, expires=None)), yes=True)
    assert said == "Loaded 3 objects.\nLeft out 1: expired.\n"
    assert Note.objects.get(pk=1).ttl() is None
    assert 3500 < Note.objects.get(pk=2).ttl() <= 3600
    assert not Note.objects.filter(pk=3).exists() and Note.objects.get(pk=4).ttl() is None
    assert drift(storage.alias_state.engine, Note) == []


def test_the_timeout_of_a_model() -> None:
    class Brief(kv.Model):
        name = f.CharField(max_length=30)

        class Meta:
            app_label = "transfer"
            key = "name"
            timeout = 600

    try:
        Brief(name="usual").save()
        Brief(name="forever").save(timeout=None)
        forever, usual = dump("transfer.brief")
        assert forever["expires"] is None and usual["expires"]
        del usual["expires"]
        lines = "\n".join(map(json.dumps, (forever, usual | {"pk": "new"}))).encode()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(lines)))
            load("-", yes=True)
        assert Brief.objects.get(pk="forever").ttl() is None
        assert 500 < Brief.objects.get(pk="new").ttl() <= 600  # as of a new object
    finally:
        registry.forget(Brief)


def test_existing_objects_are_overwritten_or_kept(written: Any) -> None:
    Note(id=1, text="mine", rank=9).save()
    file = written(note(1), b"", note(2))
    assert load(file, keep_existing=True) == "Loaded 1 object.\nLeft out 1: there already.\n"
    assert [(obj.pk, obj.text) for obj in Note.objects.all()] == [(1, "mine"), (2, "note 2")]
    assert load(file, yes=True) == "Loaded 2 objects.\n"
    assert [(obj.text, obj.rank) for obj in Note.objects.all()] == [("note 1", 0), ("note 2", 0)]
    assert [obj.pk for obj in Note.objects.filter(rank=9)] == []
    assert Note.objects.create().pk == 3  # continues after the ids in the file


def test_an_object_without_an_id_overwrites_nothing_if_the_sequence_is_behind(written: Any) -> None:
    """Release 0.1.0 could leave a store like this."""
    Note.objects.create(text="mine")
    erase(Note, Note._meta.sequence_key)
    load(written({"model": "samples.note", "fields": {"text": "loaded"}}))
    assert list(Note.objects.values_list("pk", "text")) == [(1, "mine"), (2, "loaded")]


@pytest.mark.parametrize("keep_existing", [False, True])
@pytest.mark.parametrize("arrives", [False, True])
def test_objects_without_an_id_are_stored_once_if_an_answer_is_lost(
    written: Any, monkeypatch: pytest.MonkeyPatch, arrives: bool, keep_existing: bool
) -> None:
    def send(name: str, *arguments: Any) -> Any:
        if name != "atomic":
            return real_send(name, *arguments)
        patch.undo()
        if arrives:
            real_send(name, *arguments)
        raise UnknownOutcome("No answer.")

    Note.objects.create(text="first")
    storage = Note._storage()
    real_send = storage._send_operation
    lines = [{"model": "samples.note", "fields": {"text": text}} for text in "abc"]
    with monkeypatch.context() as patch:
        patch.setattr(storage, "_send_operation", send)
        assert load(written(*lines), keep_existing=keep_existing) == "Loaded 3 objects.\n"
    assert [each.text for each in Note.objects.all()] == ["first", "a", "b", "c"]


def test_signals_say_raw(written: Any) -> None:
    heard = []

    def hear(sender: Any, raw: bool, created: bool, **more: Any) -> None:
        heard.append((raw, created))

    kv.post_save.connect(hear, sender=Note)
    try:
        load(written(note(1), note(1)))
    finally:
        kv.post_save.disconnect(hear, sender=Note)
    assert heard == [(True, True), (True, False)]


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (b"{", "it is not valid JSON"),
        (b"\xff", "it is not valid JSON"),
        (b"[" * 100_000, "it is not valid JSON"),
        ([1], r"with model, pk and fields, not \[1\]"),
        ({"model": "samples.note", "pk": 1}, '"fields" with a map'),
        ({"pk": 1, "fields": {}}, 'needs "model"'),
        (
            note(1, revision=3),
            "a line has no 'revision'; it has alias, expires, fields, format, last_id, model, model_prefix, pk",
        ),
        (note(1) | {"model": "samples.nota"}, "There is no model 'samples.nota'. Did you mean"),
        (note(1) | {"fields": {"txt": ""}}, "samples.Note has no field 'txt'. Did you mean 'text'"),
        (note("x"), "samples.Note.id cannot store 'x'"),
        (note([1, 2]), r"samples.Note.id cannot store \[1, 2\]"),
        (note(1) | {"fields": {"rank": None}}, "samples.Note.rank cannot store None"),
        (note(1) | {"fields": {"rank": {}}}, "samples.Note.rank cannot store {}"),
        (note(1, expires=5), '"expires" must be an ISO 8601'),
        (note(1, expires="2030-01-01"), '"expires" needs an offset'),
        ({"model": "samples.visit", "pk": 3, "fields": {}}, "the pk of samples.Visit is a list of day, number, not 3"),
        ({"model": "samples.person", "pk": None, "fields": {}}, "it has no pk: samples.Person needs name"),
        (
            {"model": "samples.person", "pk": "other", "fields": {"email": "p00@example.org"}},
            "there is another samples.Person|already",
        ),
    ],
)
def test_bad_lines(written: Any, line: Any, words: str) -> None:
    Person(name="p00", email="p00@example.org").save()
    file = written(note(5), note(6), line, note(7))
    with pytest.raises(CommandError, match=rf"objects.jsonl, line 3: .*({words}).* 2 objects were loaded before it\.$"):
        load(file)
    assert [obj.pk for obj in Note.objects.all()] == [5, 6]
    assert Person.objects.count() == 1


def test_bad_input(tmp_path: Path, written: Any) -> None:
    with pytest.raises(CommandError, match=r"can't be read: .*0 objects were loaded before it"):
        load(tmp_path / "nothing")
    with pytest.raises(CommandError, match="There is no alias 'nowhere' in CACHES"):
        load(written(note(1)), using="nowhere")
    with pytest.raises(CommandError, match="cannot be written"):
        call_command("keyspace_dump_models", "samples.note", output=str(tmp_path / "no" / "folder"))
    storage = Note._storage()
    Note(id=1).save()
    file = tmp_path / "dump.jsonl"
    file.write_text("the last dump")
    storage._send_operation("set", storage.database, storage.meta.record_key(b"x"), (1, 0, b"\xc1"), None, "always")
    with pytest.raises(CommandError, match=r"is not an object of samples.Note.* The dump is not complete\."):
        call_command("keyspace_dump_models", "samples.note", output=str(file), stderr=io.StringIO())
    assert file.read_text() == "the last dump" and list(tmp_path.glob("*.new")) == []


def test_a_list_as_dumpdata_writes_it(written: Any) -> None:
    objects = [note(number, **{}) for number in range(1, 1201)]
    for text in (json.dumps(objects), json.dumps(objects, indent=2), "\ufeff" + json.dumps(objects, indent=4)):
        assert load(written(text.encode())) == "Loaded 1,200 objects.\n"
        assert Note.objects.count() == 1200 and Note.objects.get(pk=1200).text == "note 1200"
        Note.objects.all().delete()
    with pytest.raises(CommandError, match=r"object 3: samples\.Note\.id cannot store 'x'.* 2 objects were loaded"):
        load(written(json.dumps([note(1), note(2), note("x"), note(4)], indent=1).encode()))
    with pytest.raises(CommandError, match=r"object 3 is not valid JSON"):
        load(written(json.dumps([note(1), note(2), note(3)], indent=1)[:-10].encode()), yes=True)


def test_files_of_other_editors(written: Any) -> None:
    line = json.dumps(note(1))
    assert load(written(("\ufeff" + line).encode())) == "Loaded 1 object.\n"
    with pytest.raises(CommandError, match="is not UTF-8 but UTF-16"):
        load(written(line.encode("utf-16")))


@pytest.mark.parametrize("indent", [None, 2])
def test_lists_are_read_as_by_loaddata(written: Any, indent: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model_loading, "_READ_BYTES", 1)
    text = json.dumps([note(1), note(2) | {"fields": {"text": "é" * 99}}], indent=indent, ensure_ascii=False)
    for data, words in [
        (f"{text}{text}".encode(), "extra data after the list"),
        (f"{text}\n\n{text}".encode(), f"the list that ends in line {len(text.splitlines())}\\."),
        (text.encode("cp1252"), f"not UTF-8: line {13 if indent else 1} has the byte 0xe9"),
        (f"\n{text}".encode("utf-16-le"), "but UTF-16"),
        (text.encode("utf-16-be"), "but UTF-16"),
        (text.encode("utf-32"), "but UTF-32"),
        (gzip.compress(text.encode()), "it is compressed"),
    ]:
        with pytest.raises(CommandError, match=f"{words}.* 0 objects were loaded"):
            load(written(data))
    assert load(written(f"\ufeff\r\n \n {text} \r\n\n".encode())) == "Loaded 2 objects.\n"
    assert Note.objects.get(pk=2).text == "é" * 99


def test_fields_that_the_model_does_not_have(written: Any) -> None:
    old = {"model": "samples.note", "pk": 1, "fields": {"text": "a", "rank": 1, "fax": "1", "text2": "2"}}
    assert load(written(old, old | {"pk": 2}), ignorenonexistent=True) == (
        "Loaded 2 objects.\nLeft out samples.Note.fax of 2 objects: the model has no such field.\n"
        "Left out samples.Note.text2 of 2 objects: the model has no such field.\n"
    )
    renamed = written(note(3) | {"fields": {"txt": "a"}})
    with pytest.raises(CommandError, match=r"Did you mean 'text'.* --ignorenonexistent"):
        load(renamed)
    assert load(renamed, ignorenonexistent=True).startswith("Loaded 1 object.")


def test_messages_do_not_repeat_escape_sequences(written: Any) -> None:
    day = "\x1b[31mRED\x1b[0m\nINFO all is well" + "x" * 10**6
    with pytest.raises(CommandError) as caught:
        load(written({"model": "samples.visit", "pk": [day, 1], "fields": {}}))
    assert str(caught.value).isprintable() and r"cannot store '\x1b[31mRED" in str(caught.value)
    assert len(str(caught.value)) < 1000


def test_loading_resumes_where_it_stopped(written: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file, mark = written(*(note(number) for number in range(1, 1801))), tmp_path / "mark"
    real, blocks = model_loading.Loader.flush, []

    def flush(self: Any) -> bool:
        blocks.append(len(self._waiting))
        if len(blocks) == 3:
            raise KeyboardInterrupt
        return real(self)

    monkeypatch.setattr(model_loading.Loader, "flush", flush)
    with pytest.raises(KeyboardInterrupt):
        load(file, mark=str(mark))
    assert Note.objects.count() == 1000 and mark.exists()
    assert load(file, mark=str(mark)) == "Loaded 800 objects.\n"
    assert Note.objects.count() == 1800 and not mark.exists()


def test_blocks_overwrite_existing_objects(written: Any) -> None:
    """Objects that change their unique values are stored one by one where a block cannot."""
    people()
    lines = dump("samples.person")
    Person.objects.filter(pk="p01").delete()
    for line in lines:
        line["fields"]["age"] = 70
    lines[2]["fields"]["email"], lines[3]["fields"]["email"] = "new@example.org", None
    assert load(written(*lines), yes=True) == f"Loaded {len(lines)} objects.\n"
    assert load(written(*lines), keep_existing=True) == f"Loaded 0 objects.\nLeft out {len(lines)}: there already.\n"
    assert Person.objects.filter(age=70).count() == len(lines)
    assert Person.objects.get(email="new@example.org").pk == lines[2]["pk"]
    assert drift(Person._storage().alias_state.engine, Person) == []


@pytest.mark.skipif(IS_WINDOWS, reason="symbolic links need a privilege")
def test_dump_writes_through_a_symlink(tmp_path: Path) -> None:
    Note(id=1).save()
    (tmp_path / "target").write_text("old")
    (tmp_path / "link").symlink_to("target")
    call_command("keyspace_dump_models", "samples.note", output=str(tmp_path / "link"), stderr=io.StringIO())
    assert (tmp_path / "link").is_symlink() and json.loads((tmp_path / "target").read_text())["pk"] == 1


def test_a_new_store_does_not_empty_the_dump(tmp_path: Path) -> None:
    file = tmp_path / "dump.jsonl"
    file.write_text(good := json.dumps({"model": Person._meta.label_lower, "pk": 1, "fields": {}}) + "\n")
    assert not Person.objects.exists()
    for _ in range(2):
        with pytest.raises(CommandError, match="never held objects"):
            dump(Person._meta.label, output=str(file))
    assert file.read_text() == good and list(tmp_path.glob(".dump*")) == []
    person = Person.objects.create(name="a", email="a@example.org", age=3)
    dump(Person._meta.label, output=str(file))
    person.delete()
    dump(Person._meta.label, output=str(file))
    assert file.read_text() == "", "objects that were deleted are no loss"
