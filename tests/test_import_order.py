"""Two threads can import different public modules at once: see "Import order" in ``docs/internals/design.md``."""

import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

PUBLIC = (
    "backend cache celery_broker celery_results client.consistency keyspace kv kyoto middleware prometheus "
    "sessions tags testing.runner"
)
LOADED_ON_DEMAND = "dashboard.views node.process templatetags.keyspace testing.cluster testing.isolation"
TRACE = """
import json, os, sys
import django
from django.conf import settings

for_dashboard = ["django.contrib.admin.apps.SimpleAdminConfig", "django.contrib.auth", "django.contrib.contenttypes"]
settings.configure(INSTALLED_APPS=["django_keyspace", *for_dashboard])
django.setup()
loaded = list(sys.modules)
imports = []

def note(event, arguments):
    if event == "import" and arguments[0].startswith("django_keyspace."):
        imports.append((sys._getframe(1).f_globals["__name__"], arguments[0]))

sys.addaudithook(note)
for name in sys.argv[1:]:
    if not os.fork():
        __import__("django_keyspace." + name)
        print(json.dumps([name, loaded, imports]), flush=True)
        os._exit(0)
    if os.wait()[1]:
        sys.exit(1)
"""


def first_skipped_package(loaded: list[str], imports: list[tuple[str, str]]) -> str | None:
    """Return a package that imports its own submodules, but was entered through one of them."""
    with_own_imports = {importer for importer, module in imports if module.startswith(f"{importer}.")}
    waiting = with_own_imports - set(loaded)
    for _, module in imports:
        waiting.discard(module)
        for package in waiting:
            if module.startswith(f"{package}."):
                return package
    return None


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="imports each module in a child")
def test_a_package_is_imported_before_its_submodules() -> None:
    has_celery = importlib.util.find_spec("celery") is not None
    names = [name for name in f"{PUBLIC} {LOADED_ON_DEMAND}".split() if has_celery or not name.startswith("celery")]
    command = [sys.executable, "-c", TRACE, *names]
    ran = subprocess.run(command, cwd=Path(__file__).parents[1], stdout=subprocess.PIPE, check=True)
    traces = [json.loads(line) for line in ran.stdout.splitlines()]
    assert len(traces) == len(names)
    problems = []
    for name, loaded, imports in traces:
        assert imports, name
        if package := first_skipped_package(loaded, imports):
            problems.append(f"{name} must import {package} first")
    assert not problems, "; ".join(problems)
