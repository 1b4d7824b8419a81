"""Habits from the ORM that generated programs do not reach: overrides, templates, pickles, refusals, races, and cost."""

import base64
import copy
import io
import itertools
import pickle
import sys
from pathlib import Path
from typing import Any

import pytest
from django.core.exceptions import ValidationError
from django.core.management import CommandError, call_command
from django.db import models as f
from django.db.models import Count, F, Max, Q, Sum
from django.db.models.functions import MD5, Lower, Now
from django.template import Context, Engine

from django_keyspace import kv
from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import ConfigurationError, NoSpace
from django_keyspace.kv.integration import checks
from tests.kv import samples
from tests.kv.samples import Note, Person, people
from tests.support.waiting import await_condition

pytestmark = pytest.mark.usefixtures("embedded_alias")

PICKLED_BY_0_1_0 = """
gASVXQIAAAAAAABdlCiMG2RqYW5nb19rZXlzcGFjZS5rdi5xdWVyeXNldJSMCFF1ZXJ5U2V0lJOU
KYGUfZQojAVtb2RlbJSMFHRlc3RzLm1vZGVscy5zYW1wbGVzlIwETm90ZZSTlIwGX3VzaW5nlE6M
Bl93aGVyZZSMGmRqYW5nb19rZXlzcGFjZS5rdi5sb29rdXBzlIwFR3JvdXCUk5QpgZRdlChoDimB
lF2UKGgMjAlDb25kaXRpb26Uk5QpgZRdlCiMBHJhbmuUjAJpbpRLAoWUZWKFlImIZWJoFCmBlF2U
KGgXjAVyYW5nZZRLAEsFhpRlYoaUiYllYowMX25hbWVkX29yZGVylIwFLXJhbmuUhZSMDF9pc19y
ZXZlcnNlZJSJjARfbG93lEsAjAVfaGlnaJROjAZfc2hhcGWUjAZvYmplY3SUKYaUjAhfYW5zd2Vy
c5RdlGgJKYGUfZQojAJpZJRLAYwEdGV4dJSMA29sZJRoF0sBjAZfc3RhdGWUjBpkamFuZ29fa2V5
c3BhY2Uua3YucmVjb3Jkc5SMCk1vZGVsU3RhdGWUk5QpgZROfZQojAZhZGRpbmeUiYwCZGKUjAdk
ZWZhdWx0lIwMZmllbGRzX2NhY2hllH2UjAZyZWNvcmSUQy4SAFkRN3oEAAAAAAAAAAAAAAAAAAAA
AAAAAIOiaWQBpHRleHSjb2xkpHJhbmsBlHWGlGJ1YmF1YmgDKYGUfZQoaAZoCWgKTmgLaA9oIGgi
aCOJaCRLAGglSwFoJowEZGljdJRoF2gXhpSFlIaUaCldlH2UaBdLAXNhdWJlLg==
"""


class Token(kv.Model):
    check = f.TextField()

    class Meta:
        app_label = "habits"

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.original = self.check

    def save(self, **options: Any) -> None:
        self.check += " saved"
        super().save(**options)

    def delete(self, **options: Any) -> None:
        self.update(check="revoked")


class Player(kv.Model):
    name = f.TextField(unique=True)
    score = f.IntegerField(db_index=True)
    team = f.IntegerField(db_index=True)
    active = f.BooleanField(db_index=True)

    class Meta:
        app_label = "habits"


def test_overrides_run_once(ask: Any) -> None:
    token, _ = ask(Token.objects, "get_or_create", check="a")
    assert Token.objects.defer("check").get().original == "a saved"
    ask(token, "delete")
    assert Token.objects.get().check == "revoked"


def test_templates_change_nothing() -> None:
    context = Context({"one": Token.objects.create(), "all": Token.objects.all(), "objects": Token.objects})
    text = "{{ one.delete }}{{ one.save }}{{ one.touch }}{{ all.delete }}{{ objects.create }}{{ all.count }}"
    assert Engine().from_string(text).render(context) == "1" and Token.objects.get().check == " saved"


def test_pickles_and_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("tests.models", "tests.models.samples"):  # as the pickle has it
        monkeypatch.setitem(sys.modules, name, samples)
    first, *_ = Note.objects.bulk_create(Note(rank=rank) for rank in (1, 2, 3))
    objects, rows = pickle.loads(base64.b64decode(PICKLED_BY_0_1_0))
    assert (objects[0].text, [note.rank for note in objects.all()], list(rows.all())) == ("old", [3, 1], [{"rank": 3}])
    query = Note.objects.filter(pk__in=Note.objects.exclude(text__icontains="x")).alias(now=Now())
    again = pickle.loads(pickle.dumps(query.values_list(Lower("text"), named=True).annotate(n=Sum(F("rank") * 2))))
    assert list(again) == list(again.all()) == [("", 12)]
    copy.copy(first).incr("rank")
    with pytest.raises(kv.Conflict):
        first.save()


def test_expressions_in_save_lose_nothing() -> None:
    for note in (Note.objects.create(rank=1), Note.objects.get()):
        note.rank = F("rank") + 1
        note.save()
    assert Note.objects.get().rank == note.rank == 3
    Note(pk=note.pk, rank=7).save(force_update=True)
    note.refresh_from_db(from_queryset=Note.objects.filter(rank=7))
    assert (note.rank, Note.objects.values_list(F("rank") / 2, kv.F("rank") / 2).get()) == (7, (3, 3.5))


def test_subqueries_are_lazy_and_use_their_alias(ask: Any) -> None:
    query = Note.objects.filter(rank__in=Note.objects.using("other").values("rank"))
    Note.objects.bulk_create([Note(rank=1), Note(rank=2)])
    Note.objects.using("other").create(rank=2)
    assert ask(query, "get").rank == 2


@pytest.mark.parametrize(
    ("part", "is_contained"),
    [({"a": [2]}, True), ({"a": [{}]}, True), ({}, True), ({"a": 2}, False), ({"b": 1}, False), ([], False)],
)
def test_json_containment(part: Any, is_contained: bool) -> None:
    whole = {"a": [1, 2, {"c": None}], "b": True}
    Person.objects.bulk_create([Person(name="whole", tags=whole), Person(name="part", tags=part)])
    assert Person.objects.filter(name="whole", tags__contains=part, tags__a__contains=1).exists() == is_contained
    assert Person.objects.filter(name="part", tags__contained_by=whole).exists() == is_contained


@pytest.mark.parametrize(
    ("use", "message"),
    [
        (lambda q: q.select_for_update(), "select_for_update"),
        (lambda q: q.union(q), "union"),
        (lambda q: q.distinct("age"), "distinct"),
        (lambda q: q.select_related("x"), "no relations"),
        (f.Exists, "Exists"),
        (lambda q: q.update(city=MD5("city")), "MD5"),
        (lambda q: q.update(city=f.Func("city", function="X")), "Func"),
        (lambda q: q.update(city=q.values("city")[:1]), "QuerySet"),
        (lambda q: q.update(city=F("city") + F("name")), "Concat"),
        (lambda q: q.update(city=kv.F("age") + F("age")), "mixes kv.F"),
        (lambda q: q.update(age=F("age") / 2.0), "not an integer"),
        (lambda q: q.update(age=Sum("age")), "aggregate"),
        (lambda q: q.update(email="same"), "already exists"),
        (lambda q: q.create(name=Lower("city")), "new object"),
        (lambda q: q.exclude(city__in=q.values()).delete(), "one field"),
        (lambda q: q.exclude(city__in=list(q.values("city"))).delete(), "single values"),
        (lambda q: q.exclude(city=q.values("city")).delete(), "one result"),
        (lambda q: q.values("city").annotate(n=Count("*")).filter(n=2).delete(), "aggregate"),
        (lambda q: q.annotate(age=F("height")), "conflicts"),
        (lambda q: q.aggregate(x=Max(Sum("age"))), "annotate"),
        (lambda q: q.filter(F("age")), "boolean"),
        (lambda q: q.dates("age", "day"), "no part"),
        (lambda q: q | q.using("other"), "same model and alias"),
    ],
)
def test_refusals_change_nothing(use: Any, message: str) -> None:
    people(6)
    before = list(Person.objects.values())
    with pytest.raises((kv.NotSupported, kv.QueryError, kv.DuplicateValue, TypeError), match=message):
        use(Person.objects.all())
    assert list(Person.objects.values()) == before


@pytest.mark.parametrize("chunk_size", [None, 1])
def test_a_loop_meets_each_object_once(chunk_size: int | None) -> None:
    Player.objects.bulk_create(Player(name=n, score=n, team=0, active=True) for n in range(120))
    for player in Player.objects.filter(score__range=(0, 5_000)).iterator(chunk_size):
        player.score += 1_000
        player.save()
    assert [player.score for player in Player.objects.order_by("pk")] == list(range(1_000, 1_120))


def test_a_loop_does_not_meet_its_copies() -> None:
    Note.objects.bulk_create(Note() for _ in range(60))
    for note in itertools.islice(Note.objects.order_by("pk").iterator(), 70):
        note.pk = None
        note.save()
    assert Note.objects.count() == 120


def test_malformed_input_is_a_validation_error() -> None:
    with pytest.raises(ValidationError, match="born cannot be compared with") as caught:
        Person.objects.get(born="never")
    assert pickle.loads(pickle.dumps(caught.value)).field == "born"


def interfere(monkeypatch: pytest.MonkeyPatch, times: int) -> list[int]:
    """Let another writer change the first note just before so many blocks. Returns the sizes of all blocks."""
    storage, sizes = Note._storage(), []
    execute = storage._send_operation

    def do(*call: Any) -> Any:
        if call[0] == "atomic":
            sizes.append(len(call[1]))
            if len(sizes) <= times:
                storage._send_operation = execute
                Note.objects.filter(pk=1).update(rank=F("rank") + 1)
                storage._send_operation = do
        return execute(*call)

    monkeypatch.setattr(storage, "_send_operation", do)
    return sizes


def test_in_batches_a_contended_object_delays_only_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    Note.objects.bulk_create(Note() for _ in range(200))
    sizes = interfere(monkeypatch, 20)
    assert Note.objects.in_batches().update(rank=F("rank") + 1) == 200 and sum(sizes) < 4 * 200
    assert Note.objects.aggregate(total=Sum("rank")) == {"total": 220}


def test_an_object_that_stops_matching_is_not_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    Note.objects.bulk_create([Note(), Note()])
    interfere(monkeypatch, 1)
    assert Note.objects.filter(rank=0).delete()[0] == 1 and Note.objects.get().pk == 1


def test_retries_are_bounded(monkeypatch: pytest.MonkeyPatch, settings: Any) -> None:
    settings.CACHES = {"default": settings.CACHES["default"] | {"OPTIONS": {"model_prefix": "", "timeout_ms": 1_000}}}
    note = Note.objects.create()
    interfere(monkeypatch, 10**9)
    with pytest.raises(kv.Conflict, match="attempts"):
        note.incr("rank")


def test_small_answers_read_few_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    players, storage, read = Player.objects, Player._storage(), []
    players.bulk_create(Player(name=n, score=n // 2, team=n // 10, active=n % 4 > 0) for n in range(1, 3_001))
    unpack, keys = storage.codec.unpack, players.values_list("pk", flat=True)
    monkeypatch.setattr(storage.codec, "unpack", lambda payload: read.append(payload) or unpack(payload))
    for query, wanted in [
        (lambda: list(keys.order_by("-score", "id")[:3]), [3000, 2998, 2999]),
        (lambda: list(keys.order_by("-active", "id")[:4]), [1, 2, 3, 5]),
        (lambda: list(keys.filter(active=False).order_by("-score")[:2]), [3000, 2996]),
        (lambda: list(keys.filter(team=1).order_by("-score")[:2]), [19, 18]),
        (lambda: list(keys.filter(active=False, team=7)), [72, 76]),
        (lambda: list(keys.filter(Q(name="9") | Q(name="5") | Q(score=2))), [4, 5, 9]),
        (lambda: players.aggregate(top=Max("score"), n=Count("*")), {"top": 1500, "n": 3000}),
        (lambda: [players.filter(score__range=(1, n)).count() for n in (32, 532, 1400)], [64, 1064, 2800]),
        (lambda: [players.filter(active=True)[5:n].count() for n in (1000, 1001, None)], [995, 996, 2245]),
    ]:
        read.clear()
        assert query() == wanted and len(read) < 150
    players.get(pk=1).touch(0.001)
    await_condition(lambda: not players.filter(pk=1).exists())
    assert (players.count(), players.filter(active=True).count()) == (2999, 2249)


def test_ids_continue_after_a_load(tmp_path: Path) -> None:
    Note.objects.bulk_create(Note() for _ in range(5))
    Note.objects.exclude(pk=3).delete()
    dump = tmp_path / "dump"
    call_command("keyspace_dump_models", "samples.Note", output=str(dump), verbosity=0)
    for text, wanted in [(dump.read_text(), 6), ('{"model": "samples.note", "pk": 20, "fields": {}}', 21)]:
        dump.write_text(text)
        call_command("keyspace_load_models", dump, using="other", verbosity=0)
        assert Note.objects.db_manager("other").create().pk == wanted
    dump.write_text('{"format": 4}')
    with pytest.raises(CommandError, match="Upgrade django-keyspace"):
        call_command("keyspace_load_models", dump, verbosity=0)


class TenantCache(KeyspaceCache):
    def make_key(self, key: Any, version: Any = None) -> str:
        return super().make_key(f"acme|{key}", version)


class ValidatingTenantCache(KeyspaceCache):
    def make_and_validate_key(self, key: Any, version: Any = None) -> str:
        return super().make_and_validate_key(f"acme|{key}", version)


class ValidatingCache(KeyspaceCache):
    def validate_key(self, key: Any) -> None:
        """Accept every key."""


@pytest.mark.parametrize(
    ("entry", "named"),
    [
        ({"KEY_FUNCTION": lambda key, prefix, version: f"acme:{key}"}, "KEY_FUNCTION"),
        ({"BACKEND": f"{__name__}.TenantCache"}, "make_key"),
        ({"BACKEND": f"{__name__}.ValidatingTenantCache"}, "make_and_validate_key"),
        ({"KEY_PREFIX": "north"}, "KEY_PREFIX"),
        ({"BACKEND": "django_keyspace.backend.DjangoRedisCache"}, None),
        ({"BACKEND": f"{__name__}.ValidatingCache"}, None),
        ({"KEY_FUNCTION": "django.core.cache.backends.base.default_key_func"}, None),
    ],
)
def test_sites_that_would_share_objects_are_refused(settings: Any, entry: dict[str, Any], named: str | None) -> None:
    plain = settings.CACHES["default"] | {"KEY_PREFIX": "", "OPTIONS": {}}
    settings.CACHES = {"default": plain, "pages": plain | entry}
    assert checks.check_model_prefixes() == []
    Person.objects.create(name="a", email="a")

    settings.CACHES = {"default": plain | entry}
    messages = checks.check_model_prefixes()
    if named is None:
        assert messages == []
    else:
        (error,) = messages
        assert error.id == "keyspace.E106" and named in error.msg
        assert ("tenant field" in error.hint) is (named != "KEY_PREFIX")
        with pytest.raises(ConfigurationError, match=f"{named}.*model_prefix"):
            Person.objects.count()

    settings.CACHES = {"default": plain | entry | {"OPTIONS": {"model_prefix": ""}}}
    assert Person.objects.count() == 1 and checks.check_model_prefixes() == []


def test_a_composite_primary_key_is_pointed_to_meta_key() -> None:
    with pytest.raises(ConfigurationError, match=r"Usage\.pk is a CompositePrimaryKey.*Meta\.key"):

        class Usage(kv.Model):
            pk = f.CompositePrimaryKey("tenant", "day")
            tenant = f.IntegerField()
            day = f.DateField()

            class Meta:
                app_label = "samples"


def test_a_model_prefix_separates_sites(settings: Any) -> None:
    live = settings.CACHES["default"] | {"KEY_PREFIX": "", "OPTIONS": {}}
    settings.CACHES = {"default": live, "staging": live | {"KEY_PREFIX": "staging", "OPTIONS": {"model_prefix": "s"}}}
    for alias in settings.CACHES:
        Person.objects.using(alias).create(name="a", email="a")
        call_command("keyspace_reindex", "samples.Person", all=True, using=alias, verbosity=0, stdout=io.StringIO())
    assert Person.objects.using("staging").filter(email="a").delete()[0] == 1
    assert Person.objects.get(email="a").name == "a"


def test_many_objects_can_be_deleted_from_a_full_store(settings: Any) -> None:
    settings.CACHES = {
        "default": settings.CACHES["default"] | {"OPTIONS": {"model_prefix": "", "max_bytes": 1_000_000}}
    }
    with pytest.raises(NoSpace):
        for start in range(0, 100_000, 100):
            Player.objects.bulk_create(Player(name=n, score=n, team=0, active=True) for n in range(start, start + 100))
    assert Player.objects.all().delete()[0] == start > 0
    assert Player.objects.create(name="0", score=0, team=0, active=True) == Player.objects.get(team=0)
