"""Takes a process through import, set-up and first writes, and prints as JSON what each step has changed outside the package."""

import atexit
import copy
import ctypes
import gc
import json
import os
import signal
import sys
import threading
import warnings
from functools import partial
from types import FunctionType, MethodType, ModuleType

import django
import django.test.runner
from django.apps import apps
from django.conf import settings
from django.core.cache import caches
from django.db import connections, models, transaction
from django.dispatch import Signal

BACKEND = "django_keyspace.backend.KeyspaceCache"
SHORT_LIVED = "keyspace-opening"  # may not have ended yet when its call returns
registered = set()


def is_ours(value):
    value = value.__func__ if type(value) in (classmethod, MethodType) else value  # lazy objects must not be evaluated
    module = value.__globals__["__name__"] if type(value) is FunctionType else type(value).__module__
    return str(module).startswith("django_keyspace")


def note_calls(module, name):
    original = getattr(module, name)

    def register(*arguments, **keywords):
        if any(map(is_ours, (*arguments, *keywords.values()))):
            registered.add(f"{module.__name__}.{name}")
        return original(*arguments, **keywords)

    setattr(module, name, register)


def foreign_attributes():
    for module_name, module in list(sys.modules.items()):
        if isinstance(module, ModuleType) and not module_name.startswith(("django_keyspace", "__m")):
            for name, value in list(vars(module).items()):
                yield f"{module_name}.{name}", value
                if issubclass(type(value), type) and value.__module__ == module_name:
                    yield from ((f"{value.__name__}.{key}", member) for key, member in list(vars(value).items()))


def snapshot():
    """Return the state of the process: a value for each name under which the manual would list a change."""
    state = dict.fromkeys(registered, True)
    for name, value in foreign_attributes():
        if type(value) is Signal or type(value).__name__ == "ModelSignal":
            receivers = [
                entry[1]() if type(entry[1]).__module__ == "weakref" else entry[1] for entry in value.receivers
            ]
            if ours := sum(map(is_ours, receivers)):
                state[name.rpartition(".")[2]] = ours
        elif is_ours(value):
            state[name] = id(value)
    handler = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
    return (
        state
        | {
            "sys.meta_path": list(sys.meta_path),
            "sys.path": sys.path + sys.path_hooks,
            "signal handlers": [handler(number) for number in signal.Signals] if os.name == "posix" else None,
            "os.environ": {name: value for name, value in os.environ.items() if name != "TZ"},
            "gc": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count(), list(gc.callbacks)),
            "warnings.filters": list(warnings.filters),
            "settings.CACHES": copy.deepcopy(settings.CACHES),
            "apps.all_models": [label for label, found in apps.all_models.items() if is_ours(found)],
            "connection.execute_wrappers": list(django.db.connection.execute_wrappers),
            "connection.run_on_commit": bool(django.db.connection.run_on_commit),
        }
        | {f"connection.{name}": True for name, value in vars(connections["default"]).items() if type(value) is partial}
        | {thread.name: True for thread in threading.enumerate() if thread.name != SHORT_LIVED}
    )


def import_package():
    import django_keyspace.pytest_plugin  # noqa: F401


def use_cache():
    caches["default"].set("page", 1)


def create_cluster_cache():
    caches["cluster"]


def use_tags():
    from django_keyspace import tags

    tags.register(apps.get_model("contenttypes.ContentType"))


def track_tables():
    from django_keyspace import tags

    tags.track()


def invalidate_with_autocommit_off():
    transaction.set_autocommit(False)
    caches["default"].invalidate_tags("prices")


def commit():
    transaction.commit()
    transaction.set_autocommit(True)


def use_model():
    from django_keyspace import kv

    class Note(kv.Model):
        text = models.TextField()

        class Meta:
            app_label = "contenttypes"

    transaction.atomic().__enter__()
    Note.objects.create()
    Note.objects.create()


settings.configure(
    SECRET_KEY="tests",
    INSTALLED_APPS=["django.contrib.contenttypes", "django_keyspace"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    CACHES={
        "default": {"BACKEND": BACKEND, "LOCATION": sys.argv[1]},
        "cluster": {  # never called
            "BACKEND": BACKEND,
            "LOCATION": "keyspace://127.0.0.1:1,127.0.0.1:2/0",
            "OPTIONS": {"evictable": False},
        },
    },
)
note_calls(atexit, "register")
if hasattr(os, "register_at_fork"):
    note_calls(os, "register_at_fork")
__import__("pytest")
changes, before = {}, snapshot()
steps = import_package, django.setup, use_cache, create_cluster_cache, use_tags, track_tables
for step in *steps, invalidate_with_autocommit_off, commit, use_model:
    step()
    after = snapshot()
    changes[step.__name__] = sorted(name for name in before | after if before.get(name) != after.get(name))
    before = after
print(json.dumps(changes))
