"""Sites without the backend see nothing of it."""

import subprocess
import sys
from importlib.util import find_spec

import pytest

from tests.support.doc_pages import ROOT


def set_up_site(backend: str, then: str) -> subprocess.CompletedProcess[str]:
    apps = ["django.contrib.admin", "django.contrib.auth", "django.contrib.contenttypes", "django_keyspace"]
    code = (
        "import django, sys; from django.conf import settings; "
        f"settings.configure(INSTALLED_APPS={apps}, TASKS={ {'default': {'BACKEND': backend}} }); django.setup(); {then}"
    )
    return subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, timeout=100)


def test_celery_finds_no_module_named_tasks() -> None:
    assert find_spec("django_keyspace.tasks") is None


@pytest.mark.slow
def test_a_site_with_another_backend_imports_neither_that_nor_ours() -> None:
    done = set_up_site(
        "wave.Backend", "print([name for name in sys.modules if name == 'wave' or 'task_backend' in name])"
    )
    assert done.stdout == "[]\n", done.stderr


@pytest.mark.slow
def test_importing_retry_defines_no_model() -> None:
    then = "from django_keyspace.task_backend import retry; from django_keyspace import kv; print(kv.get_models())"
    done = set_up_site("django.tasks.backends.dummy.DummyBackend", then)
    assert done.stdout == "[]\n", done.stderr
