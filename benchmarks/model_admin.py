"""The admin's change list over visitors, on key-value models and on the ORM: its queries, without its templates."""

import datetime
import warnings
from typing import Any

from django.db import connections, models

CITIES = ("London", "Paris", "Oslo", "Bern", "Rome")
FIRST_DAY = datetime.datetime(2022, 1, 1, tzinfo=datetime.UTC)

#: By name: a title, and the page's query string.
PAGES = {
    "admin_search": ("admin: search in two fields", "q=471"),
    "admin_dates": ("admin: filtered page with dates", "active__exact=1"),
}


def make_visitors(base: Any, alias: str, number: int) -> Any:
    """Define a model on ``kv.Model`` or on Django's, store so many objects, and return its admin."""
    from django.contrib import admin

    from django_keyspace import kv

    body = {
        "__module__": __name__,
        "Meta": type("Meta", (), {"app_label": "benchmarks"}),
        "name": models.CharField(max_length=40),
        "email": models.EmailField(),
        "city": models.CharField(max_length=20, db_index=True),
        "active": models.BooleanField(),
        "joined": models.DateTimeField(db_index=True),
    }
    model = type(base)(f"Visitor{alias.title().replace('-', '')}", (base,), body)
    if base is models.Model:
        with connections[alias].schema_editor() as editor:
            editor.create_model(model)
    visitors = model.objects.db_manager(alias)
    in_batches = getattr(visitors, "in_batches", visitors.all)  # the ORM has no such method
    for start in range(0, number, 10_000):
        in_batches().bulk_create(_visitor(model, n) for n in range(start, min(start + 10_000, number)))
    options = {
        "search_fields": ["name", "email"],
        "list_filter": ["city", "active"],
        "date_hierarchy": "joined",
        "actions": None,
        "has_change_permission": lambda self, request: True,
        "get_queryset": lambda self, request: visitors.all(),
    }
    parent = admin.ModelAdmin if base is models.Model else kv.ModelAdmin
    return type("VisitorAdmin", (parent,), options)(model, admin.AdminSite())


def _visitor(model: Any, n: int) -> Any:
    joined = FIRST_DAY + datetime.timedelta(seconds=n * 7_919_113 % 10**8)
    return model(name=f"Visitor {n}", email=f"v{n}@example.org", city=CITIES[n % 5], active=n % 4 > 0, joined=joined)


def show(model_admin: Any, name: str) -> object:
    """Run the queries of a page, and return what it would show."""
    from django.contrib.admin.templatetags.admin_list import date_hierarchy
    from django.test import RequestFactory

    from django_keyspace import kv

    with warnings.catch_warnings(action="ignore", category=kv.ScanWarning):
        page = model_admin.get_changelist_instance(RequestFactory().get(f"/?{PAGES[name][1]}"))
        filters = [[str(choice["display"]) for choice in each.choices(page)] for each in page.filter_specs]
        return page.result_count, [each.pk for each in page.result_list], filters, date_hierarchy(page)
