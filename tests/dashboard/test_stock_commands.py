"""Django's own commands do the same on a new project with and without this app."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ADDED_BY_ANY_APP = "-e contenttypes -e auth.permission -e auth.user"
COMMANDS = [
    "makemigrations shop",
    "makemigrations --check",
    "migrate",
    "showmigrations",
    "sqlmigrate shop 0001",
    "optimizemigration shop 0001",
    "check --database default",
    *["check --deploy --tag caches"] * (sys.platform == "linux"),  # elsewhere it warns
    "createcachetable",
    "createsuperuser --noinput --username ada --email ada@example.com",
    "shell -c print(Store.objects.create()._meta.label)",
    f"dumpdata {ADDED_BY_ANY_APP}",
    f"dumpdata --all --natural-foreign {ADDED_BY_ANY_APP}",
    "dumpdata -o all.json",
    "loaddata all.json -v 0",
    "inspectdb",
    "sqlflush",
    "sqlsequencereset shop",
    "remove_stale_contenttypes --noinput --include-stale-apps",
    "clearsessions",
    "collectstatic --noinput -v 0",
    "findstatic admin/css/base.css",
    "flush --noinput",
    "startapp blog",
    "test shop -v 0",
]
RUNNER = """
import contextlib, io, json, sys
from django.core.management import execute_from_command_line
said = {}
for command in sys.argv[1:]:
    with contextlib.redirect_stdout(io.StringIO()) as out:
        execute_from_command_line(["manage.py", *command.split()])
    said[command] = sorted(out.getvalue().splitlines())
print(json.dumps(said))
"""
SHOP = {
    "__init__.py": "",
    "models.py": "from django.db import models\nclass Store(models.Model): pass\n",
    "tests.py": "from django.test import TransactionTestCase\nfrom shop.models import Store\n"
    "class Tests(TransactionTestCase):\n    serialized_rollback = True\n"
    "    def test_empty(self): self.assertEqual(Store.objects.count(), 0)\n",
}


def outputs(root: Path, apps: list[str]) -> dict[str, list[str]]:
    (root / "shop").mkdir(parents=True)
    environment = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    subprocess.run([sys.executable, "-m", "django", "startproject", "mysite", root], check=True, env=environment)
    with (root / "mysite/settings.py").open("a") as settings:
        settings.write(f"INSTALLED_APPS += {apps}\nSTATIC_ROOT = BASE_DIR / 'static'\n")
    for name, text in SHOP.items():
        (root / "shop" / name).write_text(text)
    environment |= {"DJANGO_SETTINGS_MODULE": "mysite.settings", "PYTHONHASHSEED": "0"}
    command = [sys.executable, "-c", RUNNER, *COMMANDS]
    done = subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.slow
def test_installing_the_app_changes_no_other_command(tmp_path: Path) -> None:
    installed = outputs(tmp_path / "with", ["django_keyspace", "shop"])
    assert installed == outputs(tmp_path / "without", ["shop"])
    assert "shop.Store" in installed["shell -c print(Store.objects.create()._meta.label)"]
