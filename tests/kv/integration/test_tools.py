"""Models in the tools of a site: Django's admin, views and test runner, REST framework, django-filter and mypy."""

import inspect
import subprocess
import sys
from pathlib import Path

import pytest

from django_keyspace import kv

ROOT = Path(__file__).resolve().parents[3]
MISTAKES = """
from django.db import models
from django_keyspace import kv

class Odd(models.TextField):
    def to_python(self, value): return value.lower()
    def get_prep_value(self, value): return value
    def select_format(self, *args): ...

class Player(kv.Model):
    name = Odd(db_collation="nocase")
    def save_base(self): ...

class Prize(models.Model):
    winner = models.ForeignKey(Player, models.CASCADE)
    donor = models.OneToOneField("Player", models.CASCADE, related_name="gift")
    rivals = models.ManyToManyField(Player, related_name="hopes")

def saved(**sent): ...
models.signals.post_save.connect(saved, Player)
"""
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
    assert "Ran 16 tests" in run("django", "test", "tests.kv.shop.cases", "--settings=tests.kv.shop.settings")


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.timeout(400)
def test_types(tmp_path: Path) -> None:
    pytest.importorskip("mypy")
    (tmp_path / "site_code.py").write_text(TYPED)
    assert "Success" in run("mypy", "--follow-imports=silent", str(tmp_path / "site_code.py"))


@pytest.mark.slow
def test_checks_through_the_command(tmp_path: Path) -> None:
    cache = {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": str(tmp_path / "store"), "KEY_PREFIX": "a"}
    settings = {"SECRET_KEY": "k", "INSTALLED_APPS": ["django_keyspace", "game"], "CACHES": {"default": cache}}
    (tmp_path / "conf.py").write_text(f"globals().update({settings!r})")
    (tmp_path / "game").mkdir()
    (tmp_path / "game" / "models.py").write_text(MISTAKES)
    command = [sys.executable, "-m", "django", "check", "--deploy", "--settings=conf"]
    said = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=90).stderr
    assert "Traceback" not in said and said.count("keyspace.W115") >= 3, said
    for name in ("E105", "E106"):
        assert f"keyspace.{name}" in said


def test_the_source_of_the_form_is_found() -> None:
    assert inspect.getsource(kv.ModelForm).startswith("class ModelForm")
