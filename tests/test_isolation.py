"""Test isolation for sites: temporary stores for each process, with Django's runner and with pytest."""

import copy
import gc
import os
import subprocess
import sys
from pathlib import Path

import pytest
from django.conf import settings as django_settings
from django.core.cache import caches
from django.test import override_settings

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.config.options import make_config
from django_keyspace.checks import check_aliases
from django_keyspace.operations import MODELS_BASE
from django_keyspace.testing import isolated_caches, rollback, running_node, sandbox
from django_keyspace.testing.isolation import clear_caches

ROOT = Path(__file__).resolve().parent.parent
BACKEND = "django_keyspace.backend.KeyspaceCache"


@pytest.mark.slow
def test_locations_are_replaced_and_shared_ones_stay_shared(settings, tmp_path: Path) -> None:
    with running_node() as site:
        settings.CACHES = {
            "default": {"BACKEND": BACKEND, "LOCATION": str(tmp_path / "site"), "OPTIONS": {"durability": "commit"}},
            "same": {"BACKEND": BACKEND, "LOCATION": f"embedded:{tmp_path}/site", "OPTIONS": {"durability": "commit"}},
            "node": {"BACKEND": BACKEND, "LOCATION": site.location.replace("/0", "/3")},
            "other": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
        }
        caches["node"].set("whose", "the site's")
        with isolated_caches() as aliases:
            assert aliases["default"]["LOCATION"] == aliases["same"]["LOCATION"] != str(tmp_path / "site")
            assert aliases["default"]["OPTIONS"] == {"durability": "commit"}
            assert aliases["other"] == settings.CACHES["other"]
            for alias in ("default", "node"):
                assert caches[alias].get("whose") is None
                caches[alias].set("whose", "the test's")
            assert caches["same"].get("whose") == "the test's"
            assert caches["node"]._database == 3
            own_folder = Path(aliases["default"]["LOCATION"])
            assert (own_folder / "data.mdb").exists()
        assert not own_folder.exists()
        assert not (tmp_path / "site").exists()
        assert caches["node"].get("whose") == "the site's"


@pytest.mark.slow
def test_the_temporary_node_need_not_be_durable(settings) -> None:
    entry = {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": "keyspace://127.0.0.1:1/0"}
    settings.CACHES = {"default": entry}
    with isolated_caches():
        assert check_aliases() == []


SITE = """
import os, sys
from pathlib import Path
SECRET_KEY = "tests"
INSTALLED_APPS = ["django_keyspace"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
TEST_RUNNER = "django_keyspace.testing.runner.KeyspaceTestRunner"
CACHES = {"default": {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": str(Path(__file__).parent / "site")}}
"""

CASES = """
import os
from pathlib import Path
from django.conf import settings
from django.core.cache import cache
from django.test import SimpleTestCase

def note(name):
    place = settings.CACHES["default"]["LOCATION"]
    assert Path(place) != Path(__file__).parent / "site"
    # Nobody else counts here: a test class runs in one process, and each of them counts under its own name and a shared one.
    assert cache.incr(name, default=0) == 1
    (Path(__file__).parent / "seen" / f"{os.getpid()}-{name}").write_text(f"{place} {cache.incr('all', default=0)}")
"""

DJANGO_CASES = "".join(
    f"""
class Case{number}(SimpleTestCase):
    def test_it(self):
        note("case{number}")
"""
    for number in range(4)
)

PYTEST_CASES = """
import pytest

@pytest.mark.parametrize("number", range(4))
def test_it(keyspace_caches, number):
    assert cache.get("all") is None
    note(f"case{number}")

def test_node(keyspace_node):
    assert keyspace_node.is_running()
"""


@pytest.fixture
def site(tmp_path: Path) -> Path:
    (tmp_path / "site_settings.py").write_text(SITE)
    (tmp_path / "seen").mkdir()
    return tmp_path


def run(site: Path, *command: str) -> str:
    environment = os.environ | {
        "DJANGO_SETTINGS_MODULE": "site_settings",
        "PYTHONPATH": os.pathsep.join([str(site), str(ROOT)]),
        "PYTEST_ADDOPTS": "",
    }
    environment.pop("PYTEST_XDIST_WORKER", None)
    done = subprocess.run(
        [sys.executable, *command], cwd=site, env=environment, capture_output=True, text=True, timeout=100
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def places_seen(site: Path) -> dict[str, set[str]]:
    """The folders that each process has worked in."""
    seen: dict[str, set[str]] = {}
    for file in (site / "seen").iterdir():
        seen.setdefault(file.name.partition("-")[0], set()).add(file.read_text().rpartition(" ")[0])
    return seen


def assert_apart(site: Path, files: int) -> None:
    seen = places_seen(site)
    places = [place for its in seen.values() for place in its]
    assert len(list((site / "seen").iterdir())) == files
    assert all(len(its) == 1 for its in seen.values())
    assert len(set(places)) == len(places) == len(seen)
    assert not (site / "site").exists()


@pytest.mark.slow
@pytest.mark.exhaustive
def test_djangos_runner_with_workers(site: Path) -> None:
    (site / "tests.py").write_text(CASES + DJANGO_CASES)
    said = run(site, "-m", "django", "test", "tests", "--parallel", "2")
    assert "Ran 4 tests" in said
    assert_apart(site, 4)
    for places in places_seen(site).values():
        assert not any(Path(place).exists() for place in places)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_pytest_with_workers(site: Path) -> None:
    (site / "test_site.py").write_text(CASES + PYTEST_CASES)
    said = run(
        site, "-m", "pytest", "-q", "-n", "2", "-p", "django_keyspace.pytest_plugin", "-p", "no:cacheprovider", "."
    )
    assert "5 passed" in said
    assert_apart(site, 4)


class FixedLocationCache(KeyspaceCache):
    def __init__(self, location: str, params: dict) -> None:
        super().__init__(params["FOLDER"], params)


@pytest.fixture
def site_settings(monkeypatch: pytest.MonkeyPatch, settings, store_folder: Path):
    """Settings that a new sandbox takes for the site's."""
    monkeypatch.setattr(sandbox, "site_settings", lambda: settings)
    return settings


@pytest.mark.slow
def test_a_location_that_a_subclass_chooses_is_replaced(site_settings, store_folder: Path) -> None:
    site_settings.CACHES = {"default": {"BACKEND": f"{__name__}.FixedLocationCache", "FOLDER": store_folder}}
    held = caches["default"]
    held.set("whose", "the site's")
    with sandbox.Sandbox():
        assert held.add("whose", "the test's")
        assert caches.create_connection("default").get("whose") == "the test's"
    assert held.get("whose") == "the site's"


class LocationFromSettingCache(KeyspaceCache):
    def __init__(self, location: str, params: dict) -> None:
        super().__init__(django_settings.FOLDER, params)


@pytest.mark.slow
def test_a_location_that_a_subclass_reads_from_an_override_is_the_tests_own(
    site_settings, tmp_path, monkeypatch
) -> None:
    site_settings.CACHES = {"default": {"BACKEND": f"{__name__}.LocationFromSettingCache"}}
    monkeypatch.setattr(
        sandbox._without_overrides(django_settings._wrapped), "FOLDER", tmp_path / "site", raising=False
    )
    with sandbox.Sandbox():
        with override_settings(FOLDER=tmp_path / "own"):
            own = caches.create_connection("default")
            assert tmp_path / "own" == django_settings.FOLDER
        assert own.add("key", 1) and caches.create_connection("default").add("key", 1)
    own.shutdown()
    assert (tmp_path / "own").exists() and not (tmp_path / "site").exists()


def make_cache(location: str, params: dict) -> KeyspaceCache:
    return KeyspaceCache(params["FOLDER"], {})


@pytest.mark.parametrize("backend", [FixedLocationCache, make_cache])
def test_a_backend_that_is_imported_during_the_tests_is_replaced(
    site_settings, store_folder, monkeypatch, backend
) -> None:
    site_settings.CACHES = {"default": {"BACKEND": "late.Cache", "FOLDER": store_folder}}
    with sandbox.Sandbox():
        monkeypatch.setitem(sys.modules, "late", module := type(sys)("late"))
        module.Cache = backend
        caches.create_connection("default").set("key", 1)
    assert not store_folder.exists()


@pytest.mark.slow
def test_a_relative_location_is_replaced_in_every_working_directory(site_settings, tmp_path, monkeypatch) -> None:
    site_settings.CACHES = {"default": {"BACKEND": BACKEND, "LOCATION": "./cache"}}
    with sandbox.Sandbox() as box:
        for folder in (tmp_path, tmp_path.parent):
            monkeypatch.chdir(folder)
            assert box.owns(make_config("./cache", {}).location)


@pytest.mark.slow
def test_frozen_caches_and_their_copies_are_moved(site_settings, store_folder: Path) -> None:
    site_settings.CACHES = {"default": {"BACKEND": BACKEND, "LOCATION": store_folder}}
    held = [
        caches["default"],
        copy.copy(caches["default"]),
        KeyspaceCache(store_folder, {"OPTIONS": {"timeout_ms": 9000}}),
    ]
    gc.freeze()  # not undone, because that would also undo conftest.py's freeze, and slow down all later tests
    with sandbox.Sandbox():
        assert all(cache.set("key", 1) for cache in held)
    assert not store_folder.exists()


def test_a_location_that_cannot_be_told_from_the_sites_is_an_error(site_settings, store_folder: Path) -> None:
    site_settings.CACHES = {"default": {"BACKEND": f"{__name__}.FixedLocationCache"}}
    broken = sandbox.Sandbox()
    for _ in range(2):
        with pytest.raises(KeyError, match="location of the cache 'default'"):
            broken.redirect(make_config(store_folder, {}))


def test_the_rollback_restores_values_collections_and_tags() -> None:
    cache = caches["default"]
    cache.set("plain", [1], 600)
    cache.set("tagged", 1, tags="prices")
    cache.set("invalidated", 1, tags="rates")
    cache.invalidate_tags("rates")
    cache.rpush("list", *range(5000))
    cache.hset("hash", "tea", [2])
    cache.zadd("scores", {"ada": 1.5})
    for _ in range(3):
        with rollback.rolled_back():
            cache.set("new", 1)
            cache.set_expiry("later", 5)
            cache.persist("plain")
            cache.invalidate_tags("prices")
            cache.lset("list", 2500, "changed")
            cache.delete("hash")
            cache.zincrby("scores", 1, "ada")
        assert cache.get_many(["plain", "tagged", "invalidated", "new"]) == {"plain": [1], "tagged": 1}
        assert 0 < cache.ttl("plain") <= 600 and cache.remove_expiry("later") == 0
        assert cache.lrange("list", 0, -1) == list(range(5000))
        assert (cache.hgetall("hash"), cache.zscore("scores", "ada")) == ({"tea": [2]}, 1.5)


def test_the_rollback_restores_large_objects_in_requests_of_bounded_size(monkeypatch: pytest.MonkeyPatch) -> None:
    cache = caches["default"]
    sizes = {b"r1": 400, b"r2": 400, b"r3": 400, b"r4": 3000, b"r5": 400}
    for key, size in sizes.items():
        cache._execute(("set_many", MODELS_BASE, [(key, (1, 0, bytes(size)))], None))
    monkeypatch.setattr(rollback, "_BLOCK_BYTES", 1000)
    records = dict(sorted(rollback.dump_objects()["default"].items()))
    assert [list(block) for block in rollback._split_into_blocks(records)] == [
        [b"r1", b"r2"],
        [b"r3"],
        [b"r4"],
        [b"r5"],
    ]
    with rollback.rolled_back():
        cache._execute(("delete_many", MODELS_BASE, list(sizes)))
    assert rollback.dump_objects()["default"].keys() == sizes.keys()


def test_the_writes_and_deletions_of_a_wider_fixture_outlast_the_rollback() -> None:
    def write(*keys: bytes) -> None:
        caches["default"]._execute(("set_many", MODELS_BASE, [(key, (1, 0, b"")) for key in keys], None))

    write(b"deleted", b"untouched")
    with rollback.rolled_back():
        write(b"of the test")
        with rollback.kept():
            write(b"added")
            caches["default"]._execute(("delete_many", MODELS_BASE, [b"deleted"]))
    assert rollback.dump_objects()["default"].keys() == {b"added", b"untouched"}


@pytest.mark.slow
def test_the_rollback_notices_objects_of_another_process() -> None:
    config = caches["default"]._alias_state.config
    caches["default"].delete("opens-the-store")
    program = (
        "import sys; from django_keyspace.store import open_store\n"
        f"open_store(sys.argv[1]).write('set', {MODELS_BASE}, b'r', (1, 0, b'v'), None, 'always')"
    )
    with rollback.rolled_back():
        subprocess.run([sys.executable, "-c", program, config.location], check=True)
    assert caches["default"]._execute(("get", MODELS_BASE, b"r")) is None


def test_scripts_loaded_at_startup_stay_loaded(site_settings, store_folder: Path) -> None:
    site_settings.CACHES = {"default": {"BACKEND": BACKEND, "LOCATION": store_folder}}
    caches["default"]._alias_state.scripts["mine"] = "return 1"
    with sandbox.Sandbox():
        assert caches.create_connection("default")._alias_state.scripts == {"mine": "return 1"}


@pytest.mark.parametrize(
    ("location", "options", "is_replaced"),
    [
        ("keyspace://127.0.0.1:1,127.0.0.1:2/0", {"database": 20}, True),
        ("127.0.0.1:2", {}, True),
        ("keyspace://127.0.0.1:1/3", {}, True),
        ("keyspace://127.0.0.1:1/4", {}, False),
        ("keyspace://127.0.0.1:3/0", {}, False),
    ],
)
@pytest.mark.slow
def test_only_the_sites_databases_on_a_node_are_replaced(site_settings, location, options, is_replaced) -> None:
    entry = {"BACKEND": BACKEND, "LOCATION": ["127.0.0.1:1", "127.0.0.1:2"], "OPTIONS": {"database": 3}}
    site_settings.CACHES = {"default": entry}
    with sandbox.Sandbox():
        assert make_config(location, options).is_remote != is_replaced
        if is_replaced:
            assert KeyspaceCache(location, {"OPTIONS": options}).set("key", 1)


def test_clearing_spares_a_store_that_the_helper_did_not_make(settings, store_folder: Path) -> None:
    with isolated_caches(store_folder.parent) as aliases:
        with override_settings(CACHES={**aliases, "own": {"BACKEND": BACKEND, "LOCATION": store_folder}}):
            for alias in ("default", "own"):
                caches[alias].set("key", 1)
            clear_caches()
            assert (caches["default"].get("key"), caches["own"].get("key")) == (None, 1)


@pytest.mark.slow
def test_the_plugin_imports_no_django_in_other_projects(tmp_path: Path) -> None:
    (tmp_path / "test_other.py").write_text(
        "import sys\ndef test_it(): assert not {'django', 'lmdb'} & set(sys.modules)"
    )
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "django_keyspace.pytest_plugin", "-p", "no:cacheprovider"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert "1 passed" in done.stdout, done.stdout
