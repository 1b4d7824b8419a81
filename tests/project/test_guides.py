"""The examples that need a project do what their pages say."""

from pathlib import Path

import pytest

from django_keyspace._platform import IS_WINDOWS
from tests.project.guides import MODELS, URLS, examples
from tests.project.site import Site
from tests.support.doc_pages import ROOT, blocks, read

pytestmark = pytest.mark.slow

SESSION = """
from django.db import connection
from django.test import Client
from django.test.utils import CaptureQueriesContext
with connection.schema_editor() as editor:
    editor.create_model(Product)
browser = Client(SERVER_NAME="localhost")
pear = Product.objects.create(pk=1, name="Pear", price=3)
assert browser.get("/products/1/").text == "Pear: $3"
pear.price = 4
pear.save()
assert browser.get("/products/1/").text == "Pear: $4"
plum = Product.objects.create(pk=2, name="Plum", price=1)
browser.get("/products/1/")
plum.save()
with CaptureQueriesContext(connection) as queries:
    browser.get("/products/1/")
print(len(queries))
"""


@pytest.mark.parametrize("is_registered", [False, True], ids=["tracked", "registered"])
def test_a_saved_product_refreshes_its_page(tmp_path: Path, is_registered: bool) -> None:
    middleware, app, view, register, depends_on = examples("docs/howto/invalidation.md")
    if is_registered:
        app = app.replace("tags.track()", register.replace("\n", "; "))
        view = "from django_keyspace import tags\n" + view.replace("return ", f"{depends_on}; return ")
    site = Site(tmp_path, has_model=False, settings=middleware)
    for name, text in {"shop/apps": app, "shop/models": MODELS, "shop/views": view, "mysite/urls": URLS}.items():
        site.write(f"{name}.py", text)
    queries_after_another_product_changed = site.shell(SESSION)
    assert queries_after_another_product_changed == ("0" if is_registered else "1")


def test_the_tests_of_the_page_pass(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=False)
    site.write("test_page.py", "\n".join(examples("docs/howto/testing.md")))
    selection, outcome = ("not leader", "2 passed") if IS_WINDOWS else ("", "3 passed")
    assert outcome in site.pytest("test_page.py", "-k", selection)
    assert not (tmp_path / "var").exists()


def test_the_set_up_of_the_page_empties_a_durable_store(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=False, settings='CACHES["default"] = CACHES["records"]')
    site.write("test_page.py", examples("docs/howto/testing.md")[0] + "\nclass Again(VisitTests): pass")
    assert "Ran 2 tests" in site.manage("test", "test_page")


def test_the_commands_of_the_page_move_all_models(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=True)
    models = (tmp_path / "shop/models.py").read_text()
    site.write("shop/models.py", models.replace('"records"', '"default"  # before the move'))
    site.shell("Player.objects.create(name='ada')")
    site.write("shop/models.py", models)
    page = read("docs/howto/change-models.md")
    (commands,) = (block.text for block in blocks(page) if "objects.jsonl" in block.text)
    for line in commands.splitlines():
        site.python(*line.split()[1:])
    assert site.shell("print(Player.objects.get().name)") == "ada"


SIGN_UPS = """
from contextlib import suppress
from unittest.mock import patch
from django_keyspace import kv
from shop.tasks import sign_up
with suppress(RuntimeError), patch("shop.tasks.welcome", **{"enqueue.side_effect": RuntimeError}):
    sign_up("dan")
with suppress(RuntimeError), kv.atomic(using="records"):
    sign_up("eve")
    raise RuntimeError
sign_up("bob")
"""


def test_the_job_of_the_readme_commits_with_its_player(tmp_path: Path) -> None:
    settings, tasks = examples("README.md")
    site = Site(tmp_path, has_model=True, settings=settings)
    site.write("shop/tasks.py", tasks)
    site.shell(SIGN_UPS)
    worker_output = site.manage("keyspace_worker", "--batch")
    assert "Welcome, bob" in worker_output
    # A job for eve would fail, because she does not exist.
    assert "Traceback" not in worker_output
    assert site.shell("print(Player.objects.get().name)") == "bob"


LOG_IN = """
from django.contrib.auth.models import User
from django.contrib.sessions.backends.db import SessionStore
from django.core.management import call_command
from django.test import Client
call_command("migrate", verbosity=0)
browser = Client()
browser.force_login(User.objects.create_superuser("ada"))
for session, age_s in [(browser.session, 3600), (SessionStore(), -1)]:
    session.set_expiry(age_s)
    session.save()
print(browser.session.session_key)
"""
VISIT = """
from django.test import Client
print(Client(headers={{"host": "localhost", "cookie": "sessionid={key}"}}).get("/admin/").status_code)
"""


def recipe(page: str, setting: str) -> str:
    return next(block.text for block in blocks(read(page)) if block.text.startswith(setting))


def test_copied_sessions_keep_visitors_logged_in(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=False)
    visit = VISIT.format(key=site.shell(LOG_IN))
    site.configure(recipe("docs/start/sessions.md", "SESSION_ENGINE"))
    (loop,) = examples("docs/start/sessions.md")
    hours_left = "print([round(caches['records'].ttl(key) / 3600) for key in caches['records'].list_keys()])"
    assert site.shell(visit + loop + visit + hours_left).split() == ["302", "200", "[1]"]


def test_a_site_of_the_recipes_needs_no_options(tmp_path: Path) -> None:
    recipes = [
        recipe("docs/start/sessions.md", "SESSION_ENGINE"),
        recipe("docs/howto/celery.md", "CELERY_BROKER_TRANSPORT ="),
    ]
    site = Site(tmp_path, has_model=True, settings="\n".join(recipes))
    site.configure("assert [len(entry) for entry in CACHES.values()] == [2, 2]")
    site.configure("SILENCED_SYSTEM_CHECKS = ['keyspace.W011', 'keyspace.W024']  # about this machine")
    site.seed()
    site.configure("SILENCED_SYSTEM_CHECKS += ['keyspace.I003']  # the recipes' folders are for development")
    site.configure("SILENCED_SYSTEM_CHECKS += ['mail.E001']  # Django 6.1's template prints mail to the console")
    assert "(keyspace." not in site.manage("check", "--deploy")


SHOP_OF_THE_TASKS = """
from django.db import models
from django_keyspace import kv
class Order(kv.Model):
    product = models.TextField()
    class Meta:
        using = "records"
"""
FURTHER_TASKS = """
@task
def ship(order_id): print("Shipped order", order_id)
@task
def send_digest(): ...
@task
def fetch_prices(currency): ...
"""
TASKS_SHELL = """
import sys
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import transaction
from django_keyspace import kv
from shop.models import Order
from shop.tasks import add, ship, welcome
sys.path.append({root!r})
from tests.support.doc_pages import run_block
call_command("migrate", verbosity=0)
enqueue, *look = {trial!r}.splitlines()
exec(enqueue)
for block in {enqueuing!r}:
    exec(block)
call_command("keyspace_worker", "--batch")
assert run_block("\\n".join(look), globals(), None) == 1
"""
TASKS_TEST_HEAD = """
from django.contrib.auth.models import User
from django.test import TestCase
from shop.tasks import welcome
TestCase.user = User(pk=1)
"""


def test_the_page_about_tasks(tmp_path: Path) -> None:
    code = [block.text for block in blocks(read("docs/howto/tasks.md")) if block.language == "python"]
    settings, add, trial, with_object, with_row, schedules, retried, with_backoff, limited, test = code
    site = Site(tmp_path, has_model=False, settings=f"{settings}\n{schedules}")
    site.write("shop/models.py", SHOP_OF_THE_TASKS)
    site.write("shop/tasks.py", "\n".join([add, retried, with_backoff, limited, FURTHER_TASKS]))
    site.write("shop/test_tasks.py", TASKS_TEST_HEAD + test)
    output = site.shell(TASKS_SHELL.format(root=str(ROOT), trial=trial, enqueuing=[with_object, with_row]))
    assert "Shipped order 1" in output and "Traceback" not in output
    assert "Ran 1 test" in site.manage("test", "shop.test_tasks")
