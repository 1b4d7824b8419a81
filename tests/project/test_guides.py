"""The examples that need a project do what their pages say."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.doc_pages import ROOT, blocks, read
from tests.project.site import Site

pytestmark = pytest.mark.slow

MODELS = """
from django.db import models

class Product(models.Model):
    name = models.CharField(max_length=40)
    price = models.IntegerField()
"""
URLS = """
from django.urls import path
from shop.views import product_page

urlpatterns = [path("products/<int:pk>/", product_page)]
"""
SESSION = """
import sys
from django.db import connection
from django.test.utils import CaptureQueriesContext
sys.path.append({root!r})
from tests.doc_pages import run_block
with connection.schema_editor() as editor:
    editor.create_model(Product)
assert run_block({example!r}, globals(), None) == 2
plum = Product.objects.create(pk=2, name="Plum", price=1)
browser.get("/products/1/")
plum.save()
with CaptureQueriesContext(connection) as queries:
    browser.get("/products/1/")
print(len(queries))
"""


def examples(page: str) -> list[str]:
    return [block.text for block in blocks(read(page)) if Path(__file__).name in block.left_out]


@pytest.mark.parametrize("is_registered", [False, True], ids=["tracked", "registered"])
def test_a_saved_product_refreshes_its_page(tmp_path: Path, is_registered: bool) -> None:
    middleware, app, view, example, register, depends_on = examples("docs/howto/invalidation.md")
    if is_registered:
        app = app.replace("tags.track()", register.replace("\n", "; "))
        view = "from django_keyspace import tags\n" + view.replace("return ", f"{depends_on}; return ")
    site = Site(tmp_path, has_model=False, settings=middleware)
    for name, text in {"shop/apps": app, "shop/models": MODELS, "shop/views": view, "mysite/urls": URLS}.items():
        site.write(f"{name}.py", text)
    queries_after_another_product_changed = site.shell(SESSION.format(root=str(ROOT), example=example))
    assert queries_after_another_product_changed == ("0" if is_registered else "1")


def test_the_tests_of_the_page_pass(tmp_path: Path) -> None:
    site = Site(tmp_path, has_model=False)
    site.write("test_page.py", "\n".join(examples("docs/testing.md")))
    assert "2 passed" in site.pytest("test_page.py")
    assert not (tmp_path / "cache").exists()
