"""The ``keyspace_cluster`` fixture runs a site's tests on three nodes."""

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
CACHES["default"]["OPTIONS"] = {"timeout_ms": 30_000}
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
FAILED_START = """
from unittest import mock
import pytest
from django_keyspace.testing import NodeDidNotStart, RunningCluster

@pytest.fixture(scope="module")
def failing_starts():
    errors = [NodeDidNotStart("the disk is full"), pytest.fail.Exception("the time limit has passed")]
    start = RunningCluster.start

    def start_or_fail(cluster):
        if errors:
            raise errors.pop(0)
        start(cluster)

    with mock.patch.object(RunningCluster, "start", start_or_fail):
        yield

@pytest.mark.xfail(raises=NodeDidNotStart, strict=True)
def test_a_node_fails(failing_starts, tmp_path, keyspace_cluster):
    pass

@pytest.mark.xfail(raises=pytest.fail.Exception, strict=True)
def test_time_runs_out(failing_starts, keyspace_cluster):
    pass

def test_without_the_cluster(tmp_path):
    assert tmp_path.exists()

def test_on_a_cluster_that_starts(keyspace_cluster):
    assert len(keyspace_cluster.followers()) == 2
"""
PREPARED_OBJECTS = """
import pytest
from django.core.cache import cache
from freezegun import freeze_time
from shop.models import Player

@pytest.fixture(scope="session", autouse=True)
def players(django_db_setup):
    for number in range(1500):  # each with a deadline of its own
        Player(name=f"prepared {number}").save(timeout=3600 + number)
    with freeze_time("2024-05-01"):
        Player(name="expired").save(timeout=3600)

@pytest.fixture(scope="session")
def latecomer():
    Player.objects.create(name="latecomer")

def test_on_the_cluster(keyspace_cluster, request):
    assert Player.objects.filter(name__startswith="prepared").count() == 1500
    assert cache.status()["revision"] < 30
    request.getfixturevalue("latecomer")

@freeze_time("2024-05-01")
def test_back_in_the_folder():
    assert Player.objects.filter(name__in=["expired", "latecomer"]).count() == 2
"""
SHORT_TIMEOUTS = """
import pytest
from django.conf import settings
from django.test import override_settings
from shop.models import Player

@pytest.fixture(scope="module")
def impatient_site(django_db_setup):
    Player.objects.bulk_create(Player(name=f"prepared {number}") for number in range(500))
    options = {"timeout_ms": 1, "leader_timeout_ms": 1}
    with override_settings(CACHES={alias: entry | {"OPTIONS": options} for alias, entry in settings.CACHES.items()}):
        yield

def test_on_the_cluster(impatient_site, keyspace_cluster):
    status = keyspace_cluster.ask(keyspace_cluster.leader().node_id, "status")
    assert sum(status["model_records_by_database"]) >= 500
"""


@pytest.fixture
def site(tmp_path: Path) -> Site:
    site = Site(tmp_path / ("too-long-for-a-socket" * 3), has_model=True, settings=SETTINGS)
    shutil.copy(HERE / "on_cluster.py", site.root)
    return site


def test_each_test_starts_empty_on_intact_nodes(site: Site) -> None:
    assert "12 passed" in site.pytest("on_cluster.py")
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


def test_a_failed_start_fails_only_the_tests_that_need_the_cluster(site: Site) -> None:
    site.write("failed_start.py", FAILED_START)
    assert "2 passed, 2 xfailed" in site.pytest("failed_start.py")


def test_prepared_objects_reach_the_cluster_in_blocks_and_stay_in_the_folder(site: Site) -> None:
    site.write("prepared.py", PREPARED_OBJECTS)
    assert "2 passed" in site.pytest("prepared.py")


def test_the_sites_timeouts_do_not_limit_the_setup(site: Site) -> None:
    site.write("short_timeouts.py", SHORT_TIMEOUTS)
    assert "1 passed" in site.pytest("short_timeouts.py")
