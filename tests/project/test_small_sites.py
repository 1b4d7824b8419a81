"""Test isolation on sites that do something unusual, and the pytest plugin in projects that do not use the package."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from tests.project.site import Site

pytestmark = pytest.mark.slow

NOTICE = "keyspace: tests use temporary stores"
UNIMPORTABLE = "CACHES['edge'] = {'BACKEND': 'edge.EdgeCache', 'LOCATION': 'https://edge.example'}"
KEPT_DATABASE = "DATABASES['default']['TEST'] = {'NAME': BASE_DIR / 'test.db'}"
EARLY_FIXTURE = """
import pytest

@pytest.fixture(scope="session", autouse=True)
def _a_player_before_the_database():
    from shop.models import Player
    for name in %r:
        Player.objects.create(name=name)
"""
SHOW_PLAYERS = """
from shop.models import Player

def test_show(db):
    Player.objects.create(name="own")
    print("players:", *Player.objects.order_by("name").values_list("name", flat=True), end=".")
"""


def test_tests_are_isolated_after_the_heap_was_frozen(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=True)
    site.seed()
    with (tmp_path / "shop/apps.py").open("a") as module:
        module.write("    def ready(self):\n        import gc; gc.freeze()\n")
    before = site.files()
    site.manage("test")
    assert site.files() == before


def test_the_plugin_leaves_other_projects_alone(tmp_path: Path) -> None:
    settings = f"INSTALLED_APPS = []\nCACHES = {{'default': {{'BACKEND': 'edge.EdgeCache'}}}}\n{UNIMPORTABLE}"
    site = Site(tmp_path, has_model=False, settings=settings)
    site.write("edge.py", "raise SystemExit('imported')")
    site.write(
        "test_other.py",
        """
import sys
from django.test import SimpleTestCase

def test_it(request):
    assert not {"lmdb", "django_keyspace.backend"} & set(sys.modules)
    assert "keyspace" not in str(request.fixturenames)
    assert not hasattr(SimpleTestCase.__call__, "__wrapped__")
""",
    )
    assert NOTICE not in site.pytest("-v", "test_other.py")


def test_the_header_says_that_stores_are_replaced_and_unused_backends_stay_unimported(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=True, settings=UNIMPORTABLE)
    site.write("edge.py", "raise SystemExit('imported')")
    output = site.pytest("-v", "shop/pytest_functions.py", "-k", "without_a_database")  # Django would import it for one
    assert output.count(NOTICE) == 1 and output.index(NOTICE) < output.index("collected")


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_isolated", [True, False])
def test_the_notice_follows_the_tests_if_the_backend_is_imported_late(tmp_path: Path, is_isolated: bool) -> None:
    settings = "INSTALLED_APPS = []\nCACHES['default']['BACKEND'] = 'mine.Cache'\ndel CACHES['records']\n"
    site = Site(tmp_path, has_model=False, settings=f"{settings}KEYSPACE = {{'ISOLATE_TESTS': {is_isolated}}}")
    site.write("mine.py", "from django_keyspace.backend import KeyspaceCache\nclass Cache(KeyspaceCache): pass")
    site.write("test_late.py", "from django.core.cache import cache\ndef test_it(): cache.set('a', 1)")
    assert (NOTICE in site.pytest("-v", "test_late.py")) == is_isolated != (tmp_path / "var").exists()


@pytest.mark.exhaustive
def test_a_kept_database_has_only_the_objects_of_migrations(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=True, settings=KEPT_DATABASE)
    site.write("test_show.py", SHOW_PLAYERS)

    def run(*names: str, flags: tuple[str, ...] = ()) -> str:
        site.write("conftest.py", EARLY_FIXTURE % (names,))
        return site.pytest("-s", "--reuse-db", "test_show.py", *flags)

    assert "players: first migrated own." in run("first")
    assert "players: changed migrated own." in run("changed")
    assert "players: migrated own." in run()
    with pytest.raises(AssertionError, match=r"shop\.player that was created before .* --create-db"):
        run("one", "with the id of the migrated player")


@pytest.mark.exhaustive
def test_migrations_see_the_objects_of_an_early_fixture_but_do_not_keep_them(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=True, settings=KEPT_DATABASE)
    site.write("test_show.py", SHOW_PLAYERS)
    site.write("conftest.py", EARLY_FIXTURE % ["early", "shared"])
    (migration,) = (tmp_path / "shop/migrations").glob("0001*.py")
    more = "Player.objects.get_or_create(name='shared'); Player.objects.update(score=7); Player.objects.create"
    migration.write_text(migration.read_text().replace("Player.objects.create", more))
    assert "players: early migrated own shared." in site.pytest("-s", "--reuse-db", "test_show.py")
    site.write("conftest.py", EARLY_FIXTURE % ["shared"])
    site.write(
        "test_index.py",
        "from shop.models import Player\ndef test_it(db): assert Player.objects.filter(score=7).count() == 0",
    )
    assert "players: migrated own shared." in site.pytest("-s", "--reuse-db", "test_show.py", "test_index.py")


@pytest.mark.exhaustive
def test_a_database_that_release_0_3_kept_replaces_the_objects_of_early_fixtures(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=True, settings=KEPT_DATABASE)
    site.write("test_show.py", SHOW_PLAYERS)
    site.pytest("--reuse-db", "test_show.py")
    with closing(sqlite3.connect(tmp_path / "test.db")) as database, database:
        database.execute("DELETE FROM keyspace_test_objects WHERE alias = ''")
    site.write("conftest.py", EARLY_FIXTURE % ["with the id of the saved player"])
    for _ in range(2):
        assert "players: migrated own." in site.pytest("-s", "--reuse-db", "test_show.py")


FIRST_USES = {
    "test": "class Case(SimpleTestCase):\n    def test_it(self): cache.set('a', 1)",
    "async test": "class Case(SimpleTestCase):\n    async def test_it(self): await cache.aset('a', 1)",
    "class": """
class Case(SimpleTestCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cache.set("a", 1)
    def test_it(self): assert cache.get("a") == 1
""",
    "database": """
class Case(unittest.TestCase):
    def test_it(self):
        name = connection.creation.create_test_db(verbosity=0)
        cache.set("a", 1)
        connection.creation.destroy_test_db(name, verbosity=0)
""",
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("first_use", FIRST_USES)
def test_unittest_is_isolated_if_it_is_the_first_to_import_the_backend(tmp_path: Path, first_use: str) -> None:
    site = Site(tmp_path, has_model=False, settings="INSTALLED_APPS = []")
    site.environment["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
    site.write(
        "test_late.py",
        f"""
import unittest, django
django.setup()
from django.core.cache import cache
from django.db import connection
from django.test import SimpleTestCase
{FIRST_USES[first_use]}
class Later(unittest.TestCase):
    def test_it(self): assert cache.add("a", 2)
""",
    )
    assert "Ran 2 tests" in site.python("-m", "unittest", "test_late")
    assert site.shell("from django.core.cache import cache; print(cache.get('a'))") == "2"


@pytest.mark.exhaustive
def test_plain_unittest_and_child_processes_go_where_the_database_goes(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=False)
    site.seed()
    site.environment["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
    site.write(
        "test_rule.py",
        """
import subprocess, sys, unittest, django
django.setup()
from django.core.cache import cache
from django.test import SimpleTestCase

class OfDjango(SimpleTestCase):
    def test_it(self):
        assert cache.get("page") is None
        child = "from django.core.cache import cache; assert cache.get('page') == 1"
        subprocess.run([sys.executable, "-c", child], check=True)

class Plain(unittest.TestCase):
    def test_it(self):
        assert cache.get("page") == 1
""",
    )
    assert "Ran 2 tests" in site.python("-m", "unittest", "test_rule")


FLUSHING_TESTS = """
from unittest import skip

from django.contrib.auth.models import Group
from django.core.cache import cache, caches
from django.db import IntegrityError, models
from django.dispatch import receiver
from django.test import TransactionTestCase
from django_keyspace import kv, tags

tags.track("auth")

class Team(kv.Model):
    name = models.TextField(db_index=True)
    code = models.IntegerField(unique=True, null=True)
    size = models.IntegerField(default=0)

    class Meta:
        app_label, using = "shop", "records"

@receiver(models.signals.post_save, sender=Group)
def add_team(instance, **details):
    Team.objects.create(name=instance.name)
    caches["records"].incr("loaded", default=0)

def group_count():
    return cache.get_or_set("groups", Group.objects.count)

class Loaded(TransactionTestCase):
    fixtures = ["groups.json"]

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        Team.objects.create(name="own", code=1)

    @skip("it flushes nothing")
    def test_0(self):
        pass

    def test_1(self):
        self.assertEqual(sorted(Team.objects.values_list("name", flat=True)), ["own", "staff"])
        self.assertEqual((Team.objects.filter(name="staff").count(), caches["records"].get("loaded")), (1, 1))
        self.assertRaises(IntegrityError, Team.objects.create, name="twin", code=1)

    test_2 = test_3 = test_1

class Rewritten(TransactionTestCase):
    fixtures = ["groups.json"]

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        Team.objects.update(size=7)

    def test_1(self):
        self.assertIn(7, [team.size for team in Team.objects.filter(name="staff")])

    test_2 = test_1

class Computed(TransactionTestCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        Group.objects.create(name="early")
        group_count()

    def test_1(self):
        self.assertEqual(group_count(), Group.objects.count())

    test_2 = test_1
"""
FLUSHING_FUNCTIONS = """
import pytest
from django.contrib.auth.models import Group
from test_flushing import group_count

@pytest.fixture(scope="module")
def computed(django_db_setup, django_db_blocker):
    with django_db_blocker.unblock():
        Group.objects.create(name="early")
        group_count()

@pytest.mark.parametrize("count", [1, 0])
def test_count(computed, transactional_db, count):
    assert group_count() == count
"""


def test_a_flush_of_the_tables_takes_along_what_came_from_their_rows(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=False)
    site.write("groups.json", '[{"model": "auth.group", "pk": 1, "fields": {"name": "staff"}}]')
    site.write("test_flushing.py", FLUSHING_TESTS)
    site.write("test_functions.py", FLUSHING_FUNCTIONS)
    assert "Ran 8 tests" in site.manage("test", "test_flushing")
    assert "9 passed" in site.pytest("test_flushing.py", "test_functions.py")
