"""Indexes of values that are longer than a key in the store may be."""

import itertools
from typing import Any

import pytest
from django.db import models as f

from django_keyspace import kv
from django_keyspace.store.writes.key_limit import STORED_KEY_BYTES_MAX
from tests.kv.conftest import Place
from tests.kv.drift import drift

pytestmark = pytest.mark.skipif(STORED_KEY_BYTES_MAX < 1024, reason="a store on Windows has shorter keys")


class Link(kv.Model):
    name = f.CharField(max_length=2000)
    url = f.CharField(max_length=5000)
    site = f.CharField(max_length=5000, default="")
    hits = f.IntegerField(default=0)

    class Meta:
        app_label = "long_values"
        key = "name"
        indexes = ["url", ("site", "hits")]
        unique = [("url", "site")]


ENDS = ["", "a", "b", "ab", "\0", "é"]
URLS = [f"{'x' * length}{end}" for length, end in itertools.product((0, 900, 955, 970, 980, 1000, 1500), ENDS)]


@pytest.fixture
def links(alias: Place) -> list[Link]:
    made = [Link(name=f"{number:03}", url=url, site=url[::-1], hits=number % 3) for number, url in enumerate(URLS)]
    made.append(Link(name="n" * 990, url="short", site="short"))
    Link.objects.bulk_create(made)
    return made


def names(query: Any) -> list[str]:
    return sorted(link.name for link in query)


def test_every_lookup_finds_long_values(links: list[Link], alias: Place) -> None:
    assert drift(alias.engine, Link) == []
    for url in URLS:
        tests: dict[str, Any] = {
            "exact": lambda value, url=url: value == url,
            "gt": lambda value, url=url: value > url,
            "gte": lambda value, url=url: value >= url,
            "lt": lambda value, url=url: value < url,
            "lte": lambda value, url=url: value <= url,
            "startswith": lambda value, url=url: value.startswith(url),
        }
        for lookup, test in tests.items():
            wanted = sorted(link.name for link in links if test(link.url))
            found = Link.objects.filter(**{f"url__{lookup}": url})
            assert names(found) == wanted, (lookup, len(url), url[-2:])
            assert found.count() == len(wanted) and names(found.order_by("-url")) == wanted
        assert names(Link.objects.filter(site=url[::-1], hits__gte=1)) == sorted(
            link.name for link in links if link.site == url[::-1] and link.hits >= 1
        )
        assert Link.objects.get(url=url, site=url[::-1]).url == url
    assert names(Link.objects.filter(url__in=URLS)) == sorted(link.name for link in links[:-1])


def test_long_values_are_in_order_up_to_the_hash(links: list[Link]) -> None:
    found = [link.url[:900] for link in Link.objects.order_by("url")]
    assert found == sorted(found)
    assert len(found) == len(links)


def test_deleting_many_leaves_no_entry_of_a_long_value(links: list[Link], alias: Place) -> None:
    assert Link.objects.exclude(name=links[0].name).delete()[0] == len(links) - 1
    assert drift(alias.engine, Link) == [] and names(Link.objects.all()) == [links[0].name]


def test_long_values_can_be_changed_deleted_and_are_unique(links: list[Link], alias: Place) -> None:
    link = Link.objects.get(url=URLS[-1])
    with pytest.raises(kv.DuplicateValue):
        Link.objects.create(name="other", url=link.url, site=link.site)
    assert link.incr("hits") == link.hits
    link.url += "!"
    link.save()
    assert names(Link.objects.filter(url=link.url)) == [link.name]
    Link.objects.get(name="n" * 990).delete()
    link.delete()
    assert drift(alias.engine, Link) == [] and Link.objects.count() == len(links) - 2
