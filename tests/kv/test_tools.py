"""Models in the tools of a site: Django's admin, views and test runner, REST framework, django-filter and mypy."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
TYPED = """
from typing import assert_type
from django_keyspace import kv

class Visitor(kv.Model): ...

async def view() -> None:
    assert_type(Visitor.objects.get(), Visitor)
    assert_type(Visitor.objects.create(), Visitor)
    assert_type(Visitor.objects.filter().order_by()[:3].first(), Visitor | None)
    assert_type(await Visitor.objects.all().aget(), Visitor)
    assert_type(Visitor.objects.get_or_create(), tuple[Visitor, bool])
    assert_type([each for each in Visitor.objects.all()], list[Visitor])
    assert_type(Visitor().refresh(), Visitor)
    found = Visitor.objects.all()
    assert_type(found, kv.QuerySet[Visitor])
"""


def run(*arguments: str) -> str:
    done = subprocess.run([sys.executable, "-m", *arguments], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.exhaustive
@pytest.mark.slow
def test_a_site() -> None:
    assert "Ran 14 tests" in run("django", "test", "tests.kv.shop.cases", "--settings=tests.kv.shop.settings")


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.timeout(400)
def test_types(tmp_path: Path) -> None:
    pytest.importorskip("mypy")
    (tmp_path / "site_code.py").write_text(TYPED)
    assert "Success" in run("mypy", "--follow-imports=silent", str(tmp_path / "site_code.py"))
