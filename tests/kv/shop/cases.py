import io
import json
import sys
import tempfile
import types
from pathlib import Path
from unittest import mock

from django import forms
from django.contrib.auth.models import Permission, User
from django.contrib.contenttypes.fields import GenericForeignKey
from django.contrib.contenttypes.models import ContentType
from django.core import serializers
from django.core.management import CommandError, call_command
from django.db import models
from django.test import RequestFactory, TestCase
from django.views.generic import DetailView

from django_keyspace import kv
from django_keyspace.exceptions import ConfigurationError
from tests.kv.shop.models import Item, Shelf
from tests.kv.shop.urls import FILTERS, ItemAdmin, Items
from tests.support.doc_pages import blocks, read

ADMIN = "/admin/shop/item/"
TYPED = [
    "x",
    "1.5",
    "-1",
    "9" * 30,
    "1e400",
    "nan",
    "1,",
    "\0",
    "(",
    "0001-01-01T00:00+14:00",
    "9999-12-31",
    "y" * 3000,
]


class Tools(TestCase):
    @classmethod
    def setUpTestData(cls):
        cls.boss = User.objects.create_superuser("boss")
        for number, name in enumerate("abc", 1):
            cls.last = Item.objects.create(
                name=name, count=number, sold=f"2024-0{number}-05T00:00Z", details={"color": name * 3}
            )

    def setUp(self):
        self.assertEqual(list(Item.objects.values_list("pk", "name", "count")), [(1, "a", 1), (2, "b", 2), (3, "c", 3)])
        self.last.save()  # no conflict with what earlier tests did
        self.client.force_login(self.boss)

    def post(self, url, **data):
        return self.client.post(url, json.dumps(data), "application/json")

    def test_admin_list(self):
        self.assertContains(self.client.get(ADMIN + "?_facets=1"), "Empty (3)")
        for query in ("q=BBB", "q=2", "sold__year=2024&sold__month=2", "count=2&o=-2"):
            self.assertQuerySetEqual(self.client.get(f"{ADMIN}?{query}").context["cl"].result_list, ["b"], str)
        self.client.post(ADMIN, {"action": "delete_selected", "_selected_action": [1, 3], "post": "yes"})
        self.assertEqual(Item.objects.get().name, "b")

    def test_admin_permissions(self):
        self.client.force_login(clerk := User.objects.create(username="clerk", is_staff=True))
        self.assertEqual(self.client.get(ADMIN).status_code, 403)
        clerk.user_permissions.add(Permission.objects.get(codename="view_item"))
        codes = [self.client.get(ADMIN + page).status_code for page in ("", "1/change/", "add/", "1/delete/")]
        self.assertEqual(codes, [200, 200, 403, 403])

    def test_admin_with_a_key_in_meta(self):
        url, data = "/admin/shop/shelf/", {"code": "a/b", "row": 1, "column": 1}
        self.assertEqual([self.client.post(url + "add/", data).status_code for _ in "12"], [302, 200])
        self.assertContains(self.client.get(url + "a_2Fb/history/"), "Added")
        self.client.post(url + "a_2Fb/delete/", {"post": "yes"})
        self.assertFalse(Shelf.objects.exists())

    def test_stale_form(self):
        page = self.client.get(ADMIN + "1/change/")
        self.assertContains(page, 'name="revision"')
        data = {"name": "a", "revision": page.context["adminform"].form["revision"].value()}
        self.assertEqual(self.client.post(ADMIN + "1/change/", data | {"count": 5}).status_code, 302)
        self.assertContains(self.client.post(ADMIN + "1/change/", data | {"count": 6}), "Another user has changed")
        self.assertEqual(Item.objects.get(pk=1).count, 5)

    def test_stale_list(self):
        self.assertContains(self.client.get(ADMIN), 'name="initial-form-0-count"')
        data = {"form-TOTAL_FORMS": 1, "form-INITIAL_FORMS": 1, "form-0-id": 1, "initial-form-0-count": 1, "_save": 1}
        codes = [self.client.post(ADMIN, data | {"form-0-count": count}).status_code for count in (5, 1, 6)]
        self.assertEqual((codes, Item.objects.get(pk=1).count), ([302, 302, 200], 5))

    def test_simultaneous_save(self):
        def save_late(self, request, obj, *rest, **named):
            Item.objects.update(count=9)
            obj.save()

        with mock.patch.object(ItemAdmin, "save_model", save_late):
            page = self.client.post(ADMIN + "1/change/", {"name": "z", "count": 1}, follow=True)
        self.assertContains(page, "was not saved")
        self.assertContains(page, 'value="z"')

    def test_a_late_duplicate_keeps_the_input_and_shows_no_value(self):
        def save_late(self, request, obj, *rest, **named):
            if obj.count == 77:
                obj.name = "c"
            obj.save()

        rows = self.rows(1, 2) | {"form-0-count": 50, "form-1-count": 77}
        with mock.patch.object(ItemAdmin, "save_model", save_late):
            for url, data in ((ADMIN + "add/", {"name": "z", "count": 77}), (ADMIN, rows)):
                page = self.client.post(url, data)
                self.assertContains(page, "Item with this Name already exists.", 1)
                self.assertContains(page, 'value="77"')
                self.assertNotContains(page, "name=&#x27;c&#x27;")
        self.assertNotContains(page, "Another user")
        self.assertEqual(list(Item.objects.values_list("count", flat=True)), [50, 2, 3])

    def rows(self, *keys):
        """Return what the list sends for some unedited rows."""
        data = {"form-TOTAL_FORMS": len(keys), "form-INITIAL_FORMS": len(keys), "_save": 1}
        for row, key in enumerate(keys):
            data |= {f"form-{row}-id": key, f"form-{row}-count": key, f"initial-form-{row}-count": key}
        return data

    def test_the_rows_of_a_refused_list_follow_their_forms(self):
        Item.objects.create(name="A")
        Item.objects.filter(pk=2).update(count=9)
        typed = self.rows(1, 2, 3) | {"form-1-count": 20, "form-2-count": 30}
        for expected in ([("a", "1"), ("b", "20"), ("c", "30")], [("b", "20"), ("c", "30")]):
            page = self.client.post(ADMIN, typed)
            self.assertContains(page, "Another user has changed")
            changelist = page.context["cl"]
            rows = list(zip(changelist.result_list, changelist.formset, strict=True))
            self.assertEqual([(item.name, form["count"].value()) for item, form in rows], expected)
            self.assertTrue(all(str(item.pk) == form["id"].value() for item, form in rows))
            Item.objects.filter(pk=1).delete()

    def test_commands(self):
        call_command("remove_stale_contenttypes", interactive=False)
        self.assertEqual(Permission.objects.filter(content_type__model="item").count(), 5)
        call_command("makemigrations", "shop", check=True, dry_run=True, verbosity=0)
        call_command(
            "dumpdata", "auth.User", "shop", stdout=(output := io.StringIO()), stderr=(errors := io.StringIO())
        )
        self.assertIn("shop.Item, shop.Shelf", errors.getvalue())
        self.assertEqual(len(json.loads(output.getvalue())), 1)
        with self.assertRaisesMessage(CommandError, "keyspace_dump_models shop.Item"):
            call_command("dumpdata", "shop.Item")
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder, "items.json")
            file.write_text(serializers.serialize("json", Item.objects.all()), encoding="utf-8")
            with self.assertRaisesMessage(kv.NotSupported, "keyspace_load_models"):
                call_command("loaddata", str(file))

    def test_queries_of_the_orm(self):
        names = Item.objects.values("name")
        User.objects.create(username="b")
        self.assertEqual(User.objects.get(username__in=names).username, "b")
        self.assertRaisesMessage(kv.QueryError, "can only follow __in", User.objects.update, first_name=names[:1])
        with self.assertRaisesMessage(ConfigurationError, "is a relation"):
            type(Item)("Tag", (kv.Model,), {"__module__": Item.__module__, "target": GenericForeignKey()})

    def test_a_generic_foreign_key_can_point_at_an_object(self):
        class Note(models.Model):
            content_type = models.ForeignKey(ContentType, models.DO_NOTHING, related_name="+")
            object_id = models.IntegerField()
            target = GenericForeignKey()

            class Meta:
                app_label = "notes"

        self.last._state.db = "an alias that no database has"
        note = Note(target=self.last)
        self.assertEqual((note.target, note.object_id), (self.last, 3))
        self.assertEqual(Note(content_type=note.content_type, object_id=3).target, self.last)
        models.prefetch_related_objects([note := Note(content_type=note.content_type, object_id=3)], "target")
        self.assertEqual(note._state.fields_cache["target"], self.last)

    def test_views_and_choices(self):
        self.assertQuerySetEqual(self.client.get("/list/?page=2").context["item_list"], ["c"], str)
        self.assertEqual([self.client.post("/edit/1/", {"name": name}).status_code for name in "bz"], [200, 302])
        self.assertQuerySetEqual(self.client.get("/list/?page=2").context["item_list"], ["z"], str)
        self.assertEqual([day.month for day in self.client.get("/year/2024/").context["date_list"]], [1, 2, 3])
        page = DetailView.as_view(model=Item)(RequestFactory().get("/"), pk=3)
        self.assertEqual((page.template_name, page.context_data["item"]), (["shop/item_detail.html"], self.last))
        one, many = forms.ModelChoiceField(Item.objects), forms.ModelMultipleChoiceField(Item.objects.all())
        self.assertEqual((one.clean("3"), list(many.clean(["3"])), len(list(one.choices))), (self.last, [self.last], 4))
        for text in TYPED[:3]:
            self.assertRaises(forms.ValidationError, one.clean, text)
            self.assertRaises(forms.ValidationError, many.clean, [text])

    def test_view_sets(self):
        self.assertEqual([self.post("/items/", name="d").status_code for _ in "12"], [201, 400])
        self.assertEqual(self.client.patch("/items/4/", {"count": 7}, "application/json").json()["count"], 7)
        following = self.client.get("/items/?count__gt=1.5&ordering=-count").json()["next"]
        self.assertEqual([item["name"] for item in self.client.get(following).json()["results"]], ["b"])
        self.assertContains(self.client.get("/items/", headers={"accept": "text/html"}), "Filters")
        self.assertEqual([self.client.delete("/items/4/").status_code for _ in "12"], [204, 404])
        shelves = [("a", 1), ("a", 2), ("b", 1), ("x" * 2000, 3)]
        codes = [self.post("/shelves/", code=code, row=row, column=1).status_code for code, row in shelves]
        self.assertEqual(codes, [201, 400, 400, 400])

    def test_the_documented_handler_of_conflicts(self):
        api = types.ModuleType("shop.api")
        for block in blocks(read("docs/reference/model-rules.md")):
            if "exception_handler" in block.text:
                exec(block.text, vars(api))
        self.enterContext(mock.patch.dict(sys.modules, {"shop.api": api}))
        self.enterContext(self.settings(REST_FRAMEWORK=api.REST_FRAMEWORK))

        def rename(pk, name, meanwhile=lambda: None):
            with mock.patch.object(Items, "perform_update", lambda view, serializer: (meanwhile(), serializer.save())):
                return self.client.patch(f"/items/{pk}/", {"name": name}, "application/json").status_code

        self.assertEqual(rename(1, "x", lambda: Item.objects.update(count=9)), 409)
        self.assertEqual(rename(2, "y", lambda: Item.objects.create(name="y")), 409)
        self.assertEqual(rename(3, "z", Item(pk=3).delete), 409)
        self.assertEqual([rename(1, "x"), rename(2, "y"), rename(3, "z")], [200, 400, 404])
        self.assertEqual(list(Item.objects.values_list("name", "count")), [("b", 9), ("x", 9), ("y", 0)])

    def test_input_causes_no_server_error(self):
        for text in TYPED:
            requests = [(ADMIN, {name: text}) for name in ("q", "sold__gte", "name__regex", "count__in")]
            requests += [(f"/{kind}/{text}/", {}) for kind in ("items", "shelves")] + [("/items/", {"search": text})]
            for field, lookups in FILTERS.items():
                names = [f"{field}__{lookup}".removesuffix("__exact") for lookup in lookups if lookup != "range"]
                requests += [("/items/", dict.fromkeys(names[:4], text))] + [
                    ("/items/", {name: text}) for name in names[4:]
                ]
            for url, query in requests:
                with self.subTest(url=url[:40], query=str(query)[:80]):
                    self.assertLess(self.client.get(url, query).status_code, 500)
        self.assertRedirects(self.client.post(ADMIN, {"action": "delete_selected", "_selected_action": "x"}), ADMIN)
        for name in Item._meta.field_names:
            self.assertEqual(self.client.get("/items/", {"ordering": name}).status_code, 200)
        for wrong in (
            {"details": [10**30]},
            {"details": "\ud800"},
            {"lasts": "999999999 0"},
            {"weight": "nan"},
            {"count": -1},
        ):
            self.assertEqual(self.post("/items/", name="new", **wrong).status_code, 400)


class WithoutObjects(TestCase):
    def test_objects_of_other_test_classes_are_gone(self):
        self.assertEqual((Item.objects.count(), Item.objects.create().pk), (0, 1))
