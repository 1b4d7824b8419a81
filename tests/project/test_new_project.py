"""The package harms nothing in an ordinary project, with and without a model."""

import multiprocessing
import re
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from django_keyspace._platform.features import HAS_LOCAL_READS
from django_keyspace.testing import running_node
from django_keyspace.testing.cluster import ask_node
from tests.project.site import Site
from tests.support.certificates import Certificates
from tests.support.doc_pages import blocks, read

pytestmark = pytest.mark.slow
exhaustive = pytest.mark.exhaustive

RUNNER = "--testrunner=django_keyspace.testing.runner.KeyspaceTestRunner"
FIXTURE = "import pytest\n@pytest.fixture(autouse=True)\ndef _own_caches(keyspace_caches): pass\n"
SPAWN = "import multiprocessing as m; m.set_start_method('spawn'); import manage; manage.main()"
SECRET = "the secret of the site's node"
COMMANDS = """
import sys
from django.core.management import execute_from_command_line
for command in sys.argv[1:]:
    execute_from_command_line(["manage.py", *command.split()])
"""


@pytest.fixture(scope="module", params=[False, True], ids=["cache-only", "model"])
def seeded(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Site:
    site = Site(tmp_path_factory.mktemp("site"), has_model=request.param)
    site.seed()
    return site


@pytest.fixture
def site(seeded: Site) -> Iterator[Site]:
    """A site whose stores the test must leave untouched, byte for byte."""
    before = seeded.files()
    yield seeded
    assert seeded.files() == before
    assert list(seeded.temporary.iterdir()) == []


@pytest.mark.parametrize(
    "command",
    [
        "manage.py test",
        "manage.py test --parallel 2",
        pytest.param(f"manage.py test --parallel 2 {RUNNER}", marks=exhaustive),
        pytest.param(f'-c "{SPAWN}" test --parallel 2', marks=exhaustive),
        pytest.param(f'-c "{SPAWN}" test --parallel 2 {RUNNER}', marks=exhaustive),
    ],
    ids=["serial", "parallel", "our-runner", "spawned", "spawned-with-our-runner"],
)
def test_djangos_runner(site: Site, command: str) -> None:
    output = site.python(*shlex.split(command))
    assert f"Ran {13 if site.has_model else 3} tests" in output and "no issues" in output


@pytest.mark.parametrize(
    "flags", ["", pytest.param("-n 2 --dist loadscope", marks=exhaustive)], ids=["serial", "xdist"]
)
@pytest.mark.parametrize("conftest", ["", pytest.param(FIXTURE, marks=exhaustive)], ids=["plain", "fixture"])
def test_pytest(site: Site, flags: str, conftest: str) -> None:
    site.write("conftest.py", conftest)
    assert f"{18 if site.has_model else 3} passed in" in site.pytest(*flags.split())


@exhaustive
def test_mypy(site: Site, tmp_path_factory: pytest.TempPathFactory) -> None:
    pytest.importorskip("mypy_django_plugin")
    site.write(
        "mypy.ini",
        f"[mypy]\nplugins = mypy_django_plugin.main\ncache_dir = {tmp_path_factory.getbasetemp()}/mypy\n"
        "warn_unused_ignores = True\n[mypy-mysite.*,pytest]\nignore_errors = True\n"
        "[mypy.plugins.django-stubs]\ndjango_settings_module = mysite.settings\n",
    )
    modules = ["apps", "models", "admin", "typed"] if site.has_model else ["apps"]
    for name, page in {"seats": "README.md", "login": "docs/start/cache.md"}.items():
        code = [block.text for block in blocks(read(page))]
        (cache_import,) = re.findall(r"^from \S+ import cache\b", "\n".join(code), re.MULTILINE)
        (view,) = (text for text in code if f"def {name}(" in text)
        site.write(f"shop/{name}.py", f"# mypy: check-untyped-defs\n{cache_import}\n{view}")
        modules.append(name)
    assert "Success" in site.python("-m", "mypy", *(f"shop/{name}.py" for name in modules))


@pytest.mark.parametrize("has_model", [False, True])
def test_stock_commands_are_silent_and_keep_the_data(tmp_path: Path, has_model: bool) -> None:
    site = Site(tmp_path, has_model=has_model, settings="SILENCED_SYSTEM_CHECKS = ['keyspace.I003']")
    site.seed()
    site.environment["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
    commands = ["check", "makemigrations --check", "migrate", "check --database default"]
    commands += ["check --deploy --tag caches"] * (sys.platform == "linux")  # elsewhere it warns
    commands += ["dumpdata -o all.json -v 0", "flush --noinput -v 0", "loaddata all.json", "clearsessions"]
    loaded = "print([name for name in sys.modules if name.startswith('django_keyspace.kv')][:1])"
    output = site.python("-c", COMMANDS + loaded, *commands)
    assert not re.search("warning|keyspace\\.[EWI]", output, re.IGNORECASE)
    assert output.endswith("[]\n") != has_model
    look = "from django.core.cache import caches; print(caches['default'].get('page'), caches['records'].get('order'))"
    assert site.shell(look + "; print(Player.objects.count())" * has_model) == "1 2" + "\n2" * has_model


def test_the_deploy_check_names_the_durable_folders_and_passes(tmp_path: Path) -> None:
    objects_in_a_cache = "CACHES['records'] = {**CACHES['default'], 'LOCATION': BASE_DIR / 'var' / 'records'}"
    site = Site(tmp_path, has_model=True, settings=objects_in_a_cache)
    site.configure("SILENCED_SYSTEM_CHECKS = ['keyspace.W011', 'keyspace.W024']  # about this machine")
    said = site.manage("check", "--deploy", "--tag", "caches", "--fail-level", "WARNING")
    assert re.findall(r"keyspace\.I003\) CACHES\['(\w+)'", said) == ["records"]


def test_startup_loads_little_of_the_package(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=False, settings="INSTALLED_APPS.remove('shop')")
    code = "import sys, mysite.wsgi, mysite.urls; print(*sys.modules)"
    assert not {"django_keyspace.backend", "django_keyspace.kv", "django.test"} & set(site.python("-c", code).split())
    code = "import sys, mysite.wsgi; from django.core.cache import cache; cache.set('a', 1); cache.get('a'); print(*sys.modules)"
    rooms = {name.split(".")[1] for name in site.python("-c", code).split() if name.startswith("django_keyspace.")}
    assert "store" in rooms
    assert not rooms & {"dialects", "scripting", "node", "kv"}


def test_a_shell_that_uses_djangos_test_tools_keeps_the_sites_store(seeded: Site) -> None:
    code = """
from django.core.cache import cache
from django.test import Client, runner, utils
utils.setup_test_environment()
runner.DiscoverRunner()
Client().get("/admin/")
print(cache.get("page"))
from django.core.management import call_command
utils.teardown_test_environment()
call_command("test", "shop.test_cache", verbosity=0)
from shop.apps import held_since_startup
print("after:", held_since_startup.get("order"))
"""
    output = seeded.shell(code)
    assert output.startswith("1\n") and "after: 2" in output


@exhaustive
def test_objects_of_migrations_last_as_long_as_the_test_database(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=True, settings="DATABASES['default']['TEST'] = {'NAME': BASE_DIR / 'test.db'}")
    assert "Applying shop.0001" in site.manage("test", "--keepdb", "-v2")
    # Only forked workers of Django's runner find the clones of an SQLite test database that has a file name.
    workers = "2" if multiprocessing.get_all_start_methods()[0] == "fork" else "1"
    assert "Applying shop.0001" not in site.manage("test", "--keepdb", "-v2", "--parallel", workers)
    site.pytest("--reuse-db")


@exhaustive
def test_a_site_without_the_app_is_isolated(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=False, settings="INSTALLED_APPS.remove('django_keyspace')")
    site.write(
        "shop/apps.py",
        "from django.core import cache\nheld_since_startup = cache.ConnectionProxy(cache.caches, 'records')\n",
    )
    site.seed()
    before = site.files()
    site.manage("test")
    assert site.files() == before


@exhaustive
def test_a_setting_gives_tests_the_configured_stores(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=True, settings="KEYSPACE = {'ISOLATE_TESTS': False}")
    site.write(
        "test_real.py",
        "from django.test import SimpleTestCase\nfrom shop.models import Player\nclass Tests(SimpleTestCase):\n"
        "    def test_add(self): Player.objects.create(name=Player.objects.count())\n",
    )
    site.manage("test", "test_real")
    site.pytest("test_real.py")
    assert site.shell("print(Player.objects.count())") == "2"


@exhaustive
@pytest.mark.skipif(not HAS_LOCAL_READS, reason="local reads are not available on Windows")
@pytest.mark.parametrize("secret_from", ["options", "variable", "file"])
def test_a_node_with_a_secret_tls_and_a_replica_is_left_alone(tmp_path: Path, secret_from: str) -> None:
    certificates = Certificates(tmp_path)
    with running_node(secret=SECRET, **certificates.node_options()) as node:
        site = Site(tmp_path / "site", has_model=True)
        options = {"TLS": {"ca": certificates.ca}, "replica": str(node.data)}
        if secret_from == "options":
            options["SECRET"] = SECRET
        elif secret_from == "variable":
            site.environment["KEYSPACE_SECRET"] = SECRET
        else:
            (tmp_path / "secret").touch(0o600)
            (tmp_path / "secret").write_text(SECRET)
            site.environment["KEYSPACE_SECRET_FILE"] = str(tmp_path / "secret")
        site.configure(
            "for database, entry in enumerate(CACHES.values()):\n"
            f"    entry['LOCATION'] = f'{node.location.removesuffix('/0')}/{{database}}'\n"
            f"    entry.setdefault('OPTIONS', {{}}).update({options!r})"
        )
        site.seed()
        (site.root / "shop/test_cache.py").unlink()
        revision = ask_node(node, "status")["revision"]
        site.manage("test")
        site.manage("test", RUNNER, "--parallel", "2")
        site.write("conftest.py", FIXTURE)
        site.pytest()
        assert ask_node(node, "status")["revision"] == revision


def test_moving_to_a_node_needs_only_a_new_location(tmp_path: Path) -> None:
    with running_node() as node:
        site = Site(tmp_path, has_model=True, settings=f"CACHES['records']['LOCATION'] = {node.location!r}")
        assert site.shell("print(Player.objects.create(name='ada').pk)") == "1"
        assert "no issues" in site.manage("check")


@exhaustive
def test_a_model_in_the_cache_causes_no_warning(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=True, settings="del CACHES['records']")
    models = (tmp_path / "shop/models.py").read_text()
    site.write("shop/models.py", models.replace('"records"', '"default"'))
    site.write("shop/apps.py", "")
    assert "W101" not in site.manage("check")
