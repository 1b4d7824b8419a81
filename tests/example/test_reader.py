"""The reader app can be copied into another site."""

import ast
import re

from django.core.cache import cache

from tests.example.conftest import PROJECT


def test_imports_are_public():
    imported = set()
    for path in (PROJECT / "reader").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Import | ast.ImportFrom):
                prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
                imported |= {prefix + alias.name for alias in node.names}
    # Add only paths that docs/operate/upgrading.md calls public.
    assert {name for name in imported if name.startswith(("django_keyspace", "demo", "docsite"))} == {
        "django_keyspace.cache.cache",
        "django_keyspace.cache.get_cache",
        "django_keyspace.exceptions.NotSupported",
        "django_keyspace.kv",
    }


def test_pages_work_without_the_demo_app(site, browser):
    site.INSTALLED_APPS = [app for app in site.INSTALLED_APPS if app != "demo"]
    site.ROOT_URLCONF = "reader.urls"
    for path in ("/", "/module/stat/", "/most-read/", "/bookmarks/", "/python/"):
        assert browser.get(path).status_code == 200


def test_most_read_considers_every_counter(browser):
    cache.set_many({f"views:a{number}": 1 for number in range(5000)} | {"views:zlib": 2})
    assert b"/module/zlib/" in browser.get("/most-read/").content


def test_readme_quotes_the_views():
    blocks = re.findall(r"```python\n(.*?)```", (PROJECT / "README.md").read_text(encoding="utf-8"), re.DOTALL)
    source = "".join(path.read_text(encoding="utf-8") for path in PROJECT.glob("*/*.py"))
    assert blocks and all(code in source for code in blocks)
