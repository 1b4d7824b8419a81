"""The ``keyspace_cluster`` fixture runs a site's tests on three nodes."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from django_keyspace._platform import IS_WINDOWS
from tests.project.site import HERE, Site

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(IS_WINDOWS, reason="clusters are not available on Windows"),
]

SETTINGS = """
CACHES["default"]["OPTIONS"] = {"consistency": "request", "timeout_ms": 30_000}
CACHES["records"]["OPTIONS"] = {"timeout_ms": 30_000}
CACHES["twin"] = CACHES["records"]
"""
ON_A_NODE = """
for number, alias in enumerate(["default", "records"], 20):
    CACHES[alias]["LOCATION"] = f"keyspace+unix:///nonexistent/node.sock?database={number}"
"""
UNISOLATED = """
import pytest
from django.core.cache import cache
from shop.models import Player

@pytest.mark.parametrize("turn", range(2))
def test_empty(keyspace_cluster, turn):
    assert cache.add("page", 2)
    Player.objects.create(name="real")
"""


@pytest.fixture
def site(tmp_path: Path) -> Site:
    site = Site(tmp_path / ("too-long-for-a-socket" * 3), has_model=True, settings=SETTINGS)
    shutil.copy(HERE / "on_cluster.py", site.root)
    return site


def test_each_test_starts_empty_on_intact_nodes(site: Site) -> None:
    assert "9 passed" in site.pytest("on_cluster.py")
    assert not (site.root / "var").exists() and not list(site.temporary.iterdir())


def test_existing_tests_pass_with_their_migrations_and_own_locations(tmp_path: Path) -> None:
    Site(tmp_path, has_model=True).pytest("-o", "usefixtures=keyspace_cluster")


def test_a_site_on_a_node_with_a_secret_and_the_other_fixture(site: Site) -> None:
    site.configure(ON_A_NODE)
    site.environment["KEYSPACE_SECRET"] = "only for this test, and long enough"
    assert "3 passed" in site.pytest("on_cluster.py", "-k", "serves_all", "-o", "usefixtures=keyspace_caches")


def test_the_real_stores_are_spared_without_isolation(site: Site) -> None:
    site.configure("KEYSPACE = {'ISOLATE_TESTS': False}")
    site.seed()
    site.write("unisolated.py", UNISOLATED)
    assert "2 passed" in site.pytest("unisolated.py")
    assert site.shell("from django.core.cache import cache; print(cache.get('page'), Player.objects.count())") == "1 1"
