"""A model or a QuerySet that gives a name of Django's another meaning is told so, and does not fail in mid-query."""

from typing import Any

import pytest
from django.core import checks

from django_keyspace import kv
from django_keyspace.exceptions import ConfigurationError
from tests.kv.changed_classes import alone as alone
from tests.kv.changed_classes import define

pytestmark = pytest.mark.usefixtures("embedded_alias")


def check_ids(model: Any) -> list[str | None]:
    return [message.id for message in checks.run_checks(tags=["models"]) if message.obj is model]


@pytest.mark.parametrize(
    "from_db",
    [lambda self: None, classmethod(lambda cls, row: None), property(lambda self: True), False],
    ids=["method", "class method", "property", "value"],
)
def test_an_unrelated_from_db(from_db: object) -> None:
    item = define(from_db=from_db)
    assert check_ids(item) == ["keyspace.E108"]
    with pytest.raises(ConfigurationError, match=r"changed\.Item\.from_db .* Rename it"):
        item.objects.first()


def test_plain_loading_leaves_the_name_free() -> None:
    item = define({"plain_loading": True}, from_db=False)
    item.objects.create()
    assert (check_ids(item), item.objects.get().from_db) == ([], False)


def test_a_query_set_with_a_query_of_its_own() -> None:
    class Search(kv.QuerySet):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            self.query = None

    item = define(objects=Search.as_manager())
    assert check_ids(item) == ["keyspace.E108"]
    with pytest.raises(ConfigurationError, match=r"Search\.query cannot be set to None"):
        item.objects.count()


def test_a_query_set_may_take_over_the_query_of_another() -> None:
    item = define()
    first, _ = item.objects.create(), item.objects.create()
    items = item.objects.all()
    items.query = item.objects.filter(pk=first.pk).query
    assert list(items) == [first]
