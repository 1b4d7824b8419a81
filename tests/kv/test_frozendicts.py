"""A frozendict is no subclass of dict, but counts as one wherever a site may pass a dict."""

from typing import Any

import pytest
from django.core.cache import cache
from django.db import models

from django_keyspace import kv
from django_keyspace.exceptions import InvalidKey
from django_keyspace.scripting.values import encode

pytestmark = pytest.mark.usefixtures("embedded_alias")


class Document(kv.Model):
    title = models.TextField(default="")
    body = models.JSONField(default=dict)

    class Meta:
        app_label = "frozen"


def test_memoize_sees_the_fields_of_an_object_inside() -> None:
    title_of = cache.memoize(prefix="title")(lambda context: context["page"]["document"].title)
    contexts = [frozendict(page=frozendict(document=Document(pk=1, title=title))) for title in ("old", "new")]
    assert list(map(title_of, contexts)) == ["old", "new"]
    assert title_of.cache_key(contexts[1]) == title_of.cache_key({"page": {"document": Document(pk=1, title="new")}})


def test_it_is_no_key() -> None:
    with pytest.raises(InvalidKey, match="must be a str"):
        cache.set(frozendict(a=1), 1)


def test_a_script_takes_it_as_a_table() -> None:
    assert encode([frozendict(a=frozendict(b=1))]) == encode([{"a": {"b": 1}}])


@pytest.mark.parametrize("wrap", [lambda body: body, models.Value, kv.Value], ids=["plain", "Value", "kv.Value"])
@pytest.mark.parametrize("body", [frozendict(a=frozendict(b=1)), [frozendict(b=1)]], ids=["object", "list"])
def test_it_equals_the_json_that_it_was_stored_as(wrap: Any, body: Any) -> None:
    document = Document.objects.create(body=body)
    Document.objects.create()
    assert list(Document.objects.filter(body=wrap(body))) == [document]


def test_it_is_no_value_of_a_text_field() -> None:
    with pytest.raises(kv.QueryError, match="single values"):
        Document.objects.filter(title__in=[frozendict(title="a")]).count()


def test_upgrade_may_return_it(monkeypatch: pytest.MonkeyPatch) -> None:
    Document.objects.create(title="old")
    monkeypatch.setattr(Document._storage().meta, "version", 2)
    monkeypatch.setattr(Document, "upgrade", lambda data, version: frozendict(data, title="new"))
    assert Document._storage().codec.upgraded({"id": 1, "title": "old"})["title"] == "new"
