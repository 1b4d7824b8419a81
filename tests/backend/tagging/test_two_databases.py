"""The transactions of two databases end independently, even if one block is inside the other."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import cache
from django.db import connections, models, transaction
from django.test.utils import isolate_apps

from django_keyspace import tags

DATABASES = ("outer", "inner")


@pytest.fixture
def product(settings: Any, store_folder: Path, tmp_path: Path, django_db_blocker: Any) -> Iterator[Any]:
    """A registered model with a table in two databases."""
    settings.CACHES = {"default": {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": store_folder}}
    with isolate_apps("django_keyspace"):

        @tags.register
        class Product(models.Model):
            class Meta:
                app_label = "django_keyspace"

    with django_db_blocker.unblock(), contextlib.ExitStack() as stack:
        for alias in DATABASES:
            connections.settings[alias] = connections.settings["default"] | {"NAME": tmp_path / f"{alias}.sqlite3"}
            stack.callback(connections.settings.pop, alias)
            stack.callback(connections.__delitem__, alias)
            stack.callback(connections[alias].close)
            with connections[alias].schema_editor() as editor:
                editor.create_model(Product)
        yield Product


def test_a_commit_invalidates_inside_another_databases_transaction_that_rolls_back(product: Any) -> None:
    rolled_back = product.objects.using("outer").create(pk=1)
    committed = product.objects.using("inner").create(pk=2)
    cache.set("rolled-back", "page", tags=[rolled_back])
    cache.set("committed", "page", tags=[committed])
    assert len(cache.get_many(["rolled-back", "committed"])) == 2

    with transaction.atomic(using="outer"):
        rolled_back.save()
        with transaction.atomic(using="inner"):
            committed.save()
        transaction.set_rollback(True, using="outer")

    assert cache.get_many(["rolled-back", "committed"]) == {"rolled-back": "page"}
