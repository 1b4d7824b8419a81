"""``tags.register()`` invalidates the objects that change without a signal of their own, and no others."""

import asyncio
import gc
from collections.abc import Callable, Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from django.contrib.contenttypes.fields import GenericForeignKey
from django.contrib.contenttypes.models import ContentType
from django.core.cache import cache
from django.db import connection, models, transaction
from django.db.migrations.state import ModelState, ProjectState
from django.db.models import signals
from django.test.utils import CaptureQueriesContext, isolate_apps

from django_keyspace import kv, tags
from django_keyspace.backend.tagging.names import is_registered, names_of
from django_keyspace.backend.tagging.tables import excluded_fields
from django_keyspace.exceptions import InvalidArgument

pytestmark = pytest.mark.django_db
APP = "django_keyspace"
SPARE = 999


def model(name: str, base: type = models.Model, options: dict[str, Any] | None = None, /, **fields: Any) -> Any:
    meta = type("Meta", (), {"app_label": APP, **(options or {})})
    return type(name, (base,), {"__module__": __name__, "Meta": meta, **fields})


def key(target: Any, on_delete: Any, **options: Any) -> Any:
    return models.ForeignKey(target, on_delete, null=True, related_name="+", **options)


@pytest.fixture(scope="module")
def site(django_db_setup: None, django_db_blocker: Any) -> Iterator[SimpleNamespace]:
    """Only the article is registered, and before the models that it refers to exist."""
    with isolate_apps(APP) as apps:
        article = model(
            "Article",
            nulled=key("Section", models.SET_NULL),
            defaulted=key("Section", models.SET_DEFAULT, default=None),
            replaced=key("Section", models.SET(lambda: None)),
            by_proxy=key("Column", models.SET_NULL),
            issue=key("Issue", models.CASCADE),
            subjects=models.ManyToManyField("Subject"),
            related=models.ManyToManyField("self"),
            authors=models.ManyToManyField("Author", through="Credit", through_fields=("article", "author")),
        )
        tags.register(article)
        model("Column", model("Section", issue=key("Issue", models.CASCADE)), {"proxy": True})
        model("Issue")
        model("Subject")
        model("Author", name=models.CharField(unique=True, max_length=9))
        model("Review", article)
        model("Visit", article=key(article, models.CASCADE))
        model(
            "Credit",
            article=key(article, models.SET_DEFAULT, default=SPARE),
            author=key("Author", models.CASCADE, to_field="name"),
            editor=key("Author", models.SET_NULL),
        )
    found = list(apps.get_models())
    with django_db_blocker.unblock(), connection.schema_editor() as editor:
        for each in found:
            if not each._meta.proxy:
                editor.create_model(each)
    yield SimpleNamespace(**{each.__name__: each for each in found})
    with django_db_blocker.unblock(), connection.schema_editor() as editor:
        for each in found:
            if not each._meta.proxy:
                editor.delete_model(each)


@pytest.fixture
def create_tables(transactional_db: None) -> Iterator[Callable[..., None]]:
    created: list[Any] = []

    def create(*tables: Any, edit: Callable[[str], str] = str) -> None:
        with connection.schema_editor(collect_sql=True) as editor:
            for table in tables:
                editor.create_model(table)
        with connection.cursor() as cursor:
            for statement in editor.collected_sql:
                cursor.execute(edit(statement))
        created.extend(tables)

    yield create
    with connection.schema_editor() as editor:
        for table in reversed(created):
            editor.delete_model(table)


@pytest.fixture(autouse=True)
def _cache(settings: Any, tmp_path: Any) -> None:
    settings.CACHES = {"default": {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": tmp_path / "cache"}}


def check(change: Callable[[], object], *, drops: list[Any], keeps: list[Any]) -> None:
    things = {f"{number}:{min(names_of(thing))}": thing for number, thing in enumerate([*drops, *keeps])}
    for name, thing in things.items():
        # An unregistered model is refused as a tag, but the ends of a registered one's relations are still invalidated.
        cache.set(name, 1, tags=[thing] if isinstance(thing, str) or is_registered(thing) else names_of(thing))
    assert list(cache.get_many(things)) == list(things)
    change()
    assert list(cache.get_many(things)) == list(things)[len(drops) :]


@pytest.mark.parametrize("field", ["nulled", "defaulted", "replaced", "by_proxy"])
def test_a_deletion_invalidates_the_objects_whose_foreign_key_it_sets(site: Any, field: str) -> None:
    other = site.Article.objects.create()
    for delete in (
        site.Section.objects.all().delete,
        site.Column.objects.all().delete,
        site.Issue.objects.all().delete,
    ):
        section = site.Section.objects.create(issue=site.Issue.objects.create())
        article, review = (each.objects.create(**{f"{field}_id": section.pk}) for each in (site.Article, site.Review))
        check(delete, drops=[article, review, site.Article], keeps=[other])
    check(site.Section.objects.create().delete, drops=[], keeps=[other, site.Article])


def test_an_update_invalidates_the_objects_that_it_names_or_else_all(site: Any) -> None:
    articles = site.Article.objects
    first, other = articles.create(), articles.create()
    review = site.Review.objects.create()
    check(lambda: articles.filter(pk=first.pk).update(issue=None), drops=[first, site.Article], keeps=[other, review])
    check(lambda: articles.bulk_update([first, review], ["issue"]), drops=[first, review, site.Article], keeps=[other])
    check(lambda: articles.bulk_create([site.Article()]), drops=[site.Article], keeps=[first, other])
    upsert = partial(articles.bulk_create, update_conflicts=True, update_fields=["issue"], unique_fields=["id"])
    through = site.Article.subjects.through
    subject = site.Subject.objects.create()
    for write in (
        lambda: articles.filter(issue=None).update(issue=None),
        lambda: articles.exclude(pk=other.pk).update(issue=None),
        lambda: articles.filter(models.Q(pk=other.pk) | models.Q(issue=None)).update(issue=None),
        lambda: articles.filter(pk__in=articles.values("pk")).update(issue=None),
        lambda: upsert([site.Article(pk=first.pk)]),
        lambda: connection.cursor().execute(f"UPDATE {site.Article._meta.db_table} SET issue_id = NULL"),
        lambda: through.objects.create(article=first, subject=subject),
        lambda: through.objects.all().delete(),
        lambda: through.objects.bulk_create([through(article=first, subject=subject)]),
    ):
        check(write, drops=[first, review, site.Article], keeps=["prices"])


def test_an_update_inside_a_save_is_no_part_of_it(site: Any) -> None:
    first, other = site.Article.objects.create(), site.Article.objects.create()

    def update_all(**details: object) -> None:
        site.Article.objects.update(issue=None)

    check(first.save, drops=[first], keeps=[other])
    signals.post_save.connect(update_all, site.Article)
    try:
        check(first.save, drops=[first, other], keeps=[])
    finally:
        signals.post_save.disconnect(update_all, site.Article)


def test_a_deletion_invalidates_the_other_ends_of_its_relations(site: Any) -> None:
    first, second, other = (site.Article.objects.create() for _ in range(3))
    subject, kept, author = site.Subject.objects.create(), site.Subject.objects.create(), site.Author.objects.create()
    first.subjects.add(subject, kept)
    first.related.add(second)
    second.authors.add(author)
    check(subject.delete, drops=[first, site.Article], keeps=[second, other, kept])
    check(author.delete, drops=[second], keeps=[first, other])
    check(first.delete, drops=[second, kept], keeps=[other])


def test_through_rows_invalidate_their_old_and_new_ends(site: Any) -> None:
    first, second, spare = (site.Article.objects.create(pk=pk) for pk in (1, 2, SPARE))
    ann, bob = (site.Author.objects.create(name=name) for name in ("ann", "bob"))
    credit = site.Credit(article=first, author=ann, editor=bob)
    check(credit.save, drops=[first, ann, site.Article], keeps=[second, bob])
    credit.article = second
    check(credit.save, drops=[first, second, ann], keeps=[bob, spare])
    check(site.Credit(pk=credit.pk).delete, drops=[second, ann], keeps=[first, bob])
    for change in (
        lambda: first.authors.add("ann"),
        first.authors.clear,
        lambda: ann.article_set.add(str(first.pk)),
        lambda: first.authors.remove(ann),
        lambda: first.authors.set([ann]),
    ):
        check(change, drops=[first, ann], keeps=[second, bob])
    check(first.delete, drops=[ann, spare], keeps=[second, bob])


def test_relations_invalidate_however_their_keys_are_spelled(site: Any) -> None:
    article, friend, subject = (
        site.Article.objects.create(),
        site.Review.objects.create(),
        site.Subject.objects.create(),
    )
    subject.article_set.add(article)
    check(lambda: subject.article_set.remove(f"0{article.pk}"), drops=[article, subject], keeps=[friend])
    for change in (lambda: friend.related.add(article), friend.related.clear):
        check(change, drops=[article, friend], keeps=[subject])


def test_add_invalidates_a_registered_through_model(create_tables: Any) -> None:
    with isolate_apps(APP):
        club = model("Club", members=models.ManyToManyField("Member", through="Seat"))
        member, seat = (
            model("Member"),
            model("Seat", club=key(club, models.CASCADE), member=key("Member", models.CASCADE)),
        )
    tags.register(seat)
    create_tables(club, member, seat)
    check(lambda: club.objects.create().members.add(member.objects.create()), drops=[seat], keeps=[])


def test_a_large_deletion_needs_no_query_for_each_object(site: Any) -> None:
    other, subject, last = site.Article.objects.create(), site.Subject.objects.create(), site.Subject.objects.create()
    issue = site.Issue.objects.create()
    for delete in (site.Article.objects.filter(issue=issue).delete, issue.delete):
        articles = site.Article.objects.bulk_create(site.Article(issue=issue) for _ in range(200))
        last.article_set.add(articles[-1])
        other.subjects.add(subject)
        with CaptureQueriesContext(connection) as queries:
            check(delete, drops=[last], keeps=[other, subject])
        assert len(queries) < 50
    assert not signals.pre_delete.has_listeners(site.Visit) and not signals.post_delete.has_listeners(site.Visit)


@pytest.mark.django_db(transaction=True)
def test_a_deletion_that_failed_invalidates_when_it_is_repeated(site: Any) -> None:
    section = site.Section.objects.create()
    article, sections = site.Article.objects.create(nulled=section), site.Section.objects.all()

    def roll_back() -> None:
        with transaction.atomic():
            sections.delete()
            transaction.set_rollback(True)

    check(roll_back, drops=[], keeps=[article])
    check(sections.delete, drops=[article], keeps=[])
    article.delete()


@pytest.mark.parametrize("action", ["by hand", "DB_CASCADE"])
def test_the_databases_own_cascades_are_followed(create_tables: Any, action: str) -> None:
    cascade, set_null = (models.DO_NOTHING,) * 2 if action == "by hand" else (models.DB_CASCADE, models.DB_SET_NULL)
    with isolate_apps(APP):
        disk = model("Disk")
        folder = model("Folder", disk=key(disk, cascade), parent=key("self", cascade))
        file = model("File", folder=key(folder, cascade), copy_of=key("self", set_null))
        absent = model("Absent", models.Model, {"managed": False}, disk=key(disk, cascade))
    tags.register(file, absent)

    def with_actions(sql: str) -> str:
        sql = sql.replace('_file" ("id") DEF', '_file" ("id") ON DELETE SET NULL DEF')
        return sql.replace('("id") DEF', '("id") ON DELETE CASCADE DEF')

    create_tables(disk, folder, file, edit=with_actions)
    top = folder.objects.create(disk=disk.objects.create())
    deep = file.objects.create(folder=folder.objects.create(parent=folder.objects.create(parent=top)))
    copy, other = file.objects.create(copy_of=deep), file.objects.create()
    check(disk.objects.all().delete, drops=[deep, copy, file], keeps=[other])
    assert sorted(file.objects.values_list("pk", "copy_of")) == [(copy.pk, None), (other.pk, None)]


def test_the_models_of_a_data_migration_invalidate_and_leave_no_receivers(site: Any) -> None:
    def render() -> Any:
        state = ProjectState()
        for each in vars(site).values():
            state.add_model(ModelState.from_model(each))
        return state.apps

    section, subject = site.Section.objects.create(), site.Subject.objects.create()
    article, other = site.Article.objects.create(nulled=section), site.Article.objects.create()
    gc.collect()
    receivers = len(signals.post_save.receivers)
    apps = render()
    old = apps.get_model(APP, "Article").objects.get(pk=article.pk)
    for change in (
        old.save,
        lambda: old.subjects.add(subject.pk),
        apps.get_model(APP, "Subject").objects.all().delete,
        apps.get_model(APP, "Column").objects.all().delete,
        old.delete,
    ):
        check(change, drops=[article, site.Article], keeps=[other])
    apps = old = change = None
    for _ in range(3):
        render()  # Django's caches hold the latest classes
    type(site.Article._meta.apps).get_models.cache_clear()
    type(site.Article._meta.apps).get_swappable_settings_name.cache_clear()
    gc.collect()
    signals.post_save.has_listeners(site.Issue)
    assert len(signals.post_save.receivers) <= receivers + 3


def test_a_save_invalidates_although_an_earlier_receiver_raises(create_tables: Any) -> None:
    def fail(**details: object) -> None:
        raise ConnectionError

    def failing(change: Callable[[], object]) -> None:
        with pytest.raises(ConnectionError):
            change()

    class IndexedScore(kv.Model):
        class Meta:
            app_label = APP

    with isolate_apps(APP):
        indexed = model("Indexed")
    create_tables(indexed)
    row, score = indexed.objects.create(), IndexedScore.objects.create()
    signals.post_save.connect(fail, indexed)
    kv.post_save.connect(fail, IndexedScore)
    kv.post_delete.connect(fail, IndexedScore)
    tags.register(indexed, IndexedScore)
    for thing, change in [
        (row, row.save),
        (score, lambda: asyncio.run(score.asave(force=True))),
        (score, score.delete),
    ]:
        check(partial(failing, change), drops=[thing], keeps=[])


def test_a_through_model_with_a_generic_key_is_shared_by_several_models(create_tables: Any) -> None:
    """This is how django-taggit relates its tags. Its field is no ``ManyToManyField``, and it sends the signals itself."""
    label = model("Label")
    labelled = model(
        "Labelled",
        label=key(label, models.CASCADE),
        content_type=key(ContentType, models.CASCADE),
        object_id=models.CharField(max_length=9),
        target=GenericForeignKey(),
    )
    field = models.Field(rel=models.ManyToManyRel(None, label, through=labelled))
    field.many_to_many = True
    post = tags.register(model("LabelledPost", labels=field))
    post._meta.local_many_to_many.remove(field)  # the rest of Django needs a complete field
    note = model("LabelledNote")
    create_tables(label, post, note, labelled)
    try:
        bread, pinned, plain, memo = (each.objects.create() for each in (label, post, post, note))
        check(lambda: labelled.objects.create(label=bread, target=pinned), drops=[pinned, bread], keeps=[plain])
        check(lambda: labelled.objects.create(label=bread, target=memo), drops=[], keeps=[pinned, bread])
        for instance in (pinned, memo):
            signals.m2m_changed.send(
                labelled,
                action="pre_clear",
                instance=instance,
                reverse=False,
                model=label,
                pk_set=None,
                using="default",
            )
        check(bread.delete, drops=[pinned], keeps=[plain])
    finally:
        for each in (label, labelled, post, note):
            del each._meta.apps.all_models[APP][each._meta.model_name]
        label._meta.apps.clear_cache()


def test_a_save_invalidates_again_after_the_receivers_that_were_connected_before(create_tables: Any) -> None:
    with isolate_apps(APP):
        page = model("Slugged", slug=models.CharField(max_length=9))
    create_tables(page)

    def slug() -> str:
        return cache.get_or_set("slug", lambda: page.objects.get().slug, tags=[page])

    def complete(**details: object) -> None:
        slug()  # as another request may
        page.objects.update(slug="complete")

    signals.post_save.connect(complete, page)
    tags.register(page)
    page.objects.create()
    assert slug() == "complete"


def test_clear_finds_the_ends_of_a_through_model_that_poses_as_automatic(create_tables: Any) -> None:
    """Sites set ``auto_created`` to get the admin's widget. The foreign keys may then come in any order."""
    with isolate_apps(APP):
        band = tags.register(model("Band", players=models.ManyToManyField("Player", through="Gig")))
        player = model("Player")
        keys = {"player": key(player, models.CASCADE), "band": key(band, models.CASCADE)}
        gig = model("Gig", models.Model, {"auto_created": band}, **keys)
    create_tables(player, band)
    ours, other, ann = band.objects.create(pk=1), band.objects.create(pk=2), player.objects.create(pk=3)
    for clear in (ours.players.clear, ann.band_set.clear):
        gig.objects.create(band=ours, player=ann)
        check(clear, drops=[ours, ann], keeps=[other])


@pytest.mark.parametrize("missing", ["table", "column"])
def test_a_deletion_does_without_what_django_would_not_read(create_tables: Any, caplog: Any, missing: str) -> None:
    with isolate_apps(APP):
        shelf = model("Shelf")
        options = {"managed": missing == "table"}
        later = tags.register(model(f"Without{missing}", models.Model, options, shelf=key(shelf, models.DO_NOTHING)))
        earlier = model("Earlier", models.Model, {"db_table": later._meta.db_table})
    create_tables(shelf, *[earlier] * (missing == "column"))
    for _ in range(2):
        shelf.objects.create().delete()
    assert not shelf.objects.exists()
    (message,) = caplog.messages
    assert later._meta.label in message


@pytest.mark.parametrize("shape", ["announced first", "inherited", "to_field"])
def test_no_shape_of_a_large_deletion_needs_a_query_for_each_object(create_tables: Any, shape: str) -> None:
    with isolate_apps(APP):
        owner, topic = model("Owner"), model("Topic", name=models.CharField(unique=True, max_length=9))
        item = model("Item", topics=models.ManyToManyField(topic), owner=key(owner, models.CASCADE))
        special = model("Special", item, patron=key(model("Patron"), models.CASCADE))
        reader = model("Reader", topics=models.ManyToManyField(topic, through="Interest"))
        interest = model(
            "Interest", reader=key(reader, models.CASCADE), topic=key(topic, models.CASCADE, to_field="name")
        )
        board = model("Board", owner=key(owner, models.SET_NULL))
    tags.register(topic, board)
    patron = special.patron.field.related_model
    create_tables(owner, topic, patron, item, special, reader, interest, board)
    origin = {"announced first": owner, "inherited": patron, "to_field": reader}[shape].objects.create()
    with transaction.atomic():
        for number in range(60):
            last = topic.objects.create(name=str(number))
            if shape == "to_field":
                origin.topics.add(last)
            elif shape == "inherited":
                special.objects.create(patron=origin).topics.add(last)
            else:
                item.objects.create(owner=origin).topics.add(last)
    with CaptureQueriesContext(connection) as queries:
        check(origin.delete, drops=[last, topic.objects.first()], keeps=[topic.objects.create(name="other")])
    assert len(queries) < 40


def test_relations_between_models_with_composite_keys_and_raw_saves(create_tables: Any) -> None:
    with isolate_apps(APP):
        order = tags.register(model("Order", goods=models.ManyToManyField("Good", through="Line")))
        good = model("Good")
        keys = {"order": models.ForeignKey(order, models.CASCADE), "good": models.ForeignKey(good, models.CASCADE)}
        line = model("Line", pk=models.CompositePrimaryKey("order", "good"), **keys)
    create_tables(order, good, line)
    ours, other = order.objects.create(), order.objects.create()
    goods = good.objects.bulk_create(good() for _ in range(600))
    row = line(order=ours, good=goods[0])
    for change in (row.save, row.delete, partial(line(order=ours, good=goods[0]).save_base, raw=True)):
        check(change, drops=[ours], keeps=[other])
    ours.goods.add(*goods)
    check(good.objects.all().delete, drops=[ours], keeps=[other])


def test_excluded_fields_of_a_registered_model(create_tables: Any, request: Any) -> None:
    request.addfinalizer(excluded_fields.clear)
    with isolate_apps(APP):
        volume = model("Volume", price=models.IntegerField(default=3), views=models.IntegerField(default=0))
        atlas = model("Atlas", volume)
    create_tables(volume, atlas)
    with pytest.raises(InvalidArgument, match=r"no field 'view' .* id, price, views"):
        tags.register(atlas, exclude=["price", "view"])
    assert not is_registered(atlas) and not excluded_fields
    tags.register(atlas, exclude="views")
    obj = atlas.objects.create()
    check(lambda: atlas.objects.update(views=models.F("views") + 1), drops=[], keeps=[obj, atlas])
    check(lambda: atlas.objects.update(views=1, price=4), drops=[obj, atlas], keeps=[])
    check(lambda: obj.save(update_fields=["views"]), drops=[obj, atlas], keeps=[])


@pytest.mark.parametrize("is_twin_registered", [False, True])
def test_a_write_through_another_model_of_the_table_invalidates_all_objects(
    create_tables: Any, is_twin_registered: bool
) -> None:
    with isolate_apps(APP):
        tariff = model(f"Tariff{is_twin_registered}", price=models.IntegerField(default=3))
        options = {"managed": False, "db_table": tariff._meta.db_table}
        twin = model(f"Twin{is_twin_registered}", models.Model, options, price=models.IntegerField(default=3))
    create_tables(tariff)
    tags.register(tariff, *[twin] * is_twin_registered)
    obj = tariff.objects.create(pk=1)
    for write in (partial(twin.objects.filter(pk=1).update, price=4), twin(pk=1, price=5).save, twin(pk=1).delete):
        check(write, drops=[obj, tariff], keeps=["prices"])
    check(twin.objects.create, drops=[tariff], keeps=["prices"])


def test_an_update_by_a_text_key_invalidates_its_other_spellings(create_tables: Any) -> None:
    with isolate_apps(APP):
        code = models.CharField(primary_key=True, max_length=9, db_collation="NOCASE")
        coupon = model("Coupon", code=code, left=models.IntegerField(default=5))
    create_tables(coupon)
    tags.register(coupon)
    spring = coupon.objects.create(code="SPRING")
    check(lambda: coupon.objects.filter(pk="spring").update(left=4), drops=[spring], keeps=["prices"])
