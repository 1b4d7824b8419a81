"""``inspect.signature()`` works for each function of the package, as ``help()`` and ``mock.create_autospec()`` need.

It evaluates the annotations. A file that imports names only for types therefore needs ``from __future__ import annotations``.
"""

import subprocess
import sys

import pytest

PROGRAM = """
import gc, importlib, inspect, pkgutil, types
import django
from django.conf import settings

for_admin = ["django.contrib.admin", "django.contrib.auth", "django.contrib.contenttypes"]
settings.configure(INSTALLED_APPS=["django_keyspace", *for_admin])
django.setup()

import django_keyspace

for module in pkgutil.walk_packages(django_keyspace.__path__, "django_keyspace."):
    # The platform layer imports the modules for this system itself, and the others are programs.
    if "._platform." not in module.name and not module.name.endswith(("__main__", "scripting.worker")):
        importlib.import_module(module.name)

functions = [each for each in gc.get_objects() if type(each) is types.FunctionType]
ours = [function for function in functions if str(function.__module__).startswith("django_keyspace")]
assert len(ours) > 5000
for function in ours:
    try:
        inspect.signature(function)
    except Exception as error:
        print(f"{function.__module__}.{function.__qualname__}: {error!r}")
"""


@pytest.mark.slow
def test_each_function_has_a_signature() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    assert done.stdout == ""
