"""The settings of the site on each backend, and the servers behind it."""

import importlib.util
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks import django_setup, peers
from benchmarks.durable_places import PLACES
from benchmarks.servers import Workspace

Settings = dict[str, Any]
CONTRIB_APPS = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "messages", "sessions")]
COMMON: Settings = {
    "SECRET_KEY": django_setup.SECRET_KEY,
    "ALLOWED_HOSTS": ["testserver"],
    "ROOT_URLCONF": "benchmarks.feature_site.urls",
    "STATIC_URL": "/static/",
    "INSTALLED_APPS": [*CONTRIB_APPS, "benchmarks.feature_site"],
    # The cases call views without middleware.
    "SILENCED_SYSTEM_CHECKS": ["admin.E408", "admin.E409", "admin.E410"],
    "TEMPLATES": [
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "APP_DIRS": True,
            "OPTIONS": {
                "context_processors": [
                    "django.contrib.auth.context_processors.auth",
                    "django.contrib.messages.context_processors.messages",
                    "django.template.context_processors.request",
                ]
            },
        }
    ],
    "IS_KEYSPACE": False,
    "SERVER_PIDS": (),
}
ALIASES = {
    "default": ("KeyspaceCache", {}),
    "compatible": ("DjangoRedisCache", {"evictable": True}),  # like the Redis beside it, it waits for no disk
    "durable-compatible": ("DjangoRedisCache", {}),
    "sessions": ("DurableCache", {}),
    "objects": ("DurableCache", {}),
    "tasks": ("DurableCache", {}),
}
"""The backend and the options of each alias. Each has a folder of its own, or a database of its own on nodes."""


def on_keyspace(backend: str, folder: Path, root: Path, workspace: Workspace, stack: ExitStack) -> Settings:
    """Return the settings for a folder, or for nodes. These import the package from ``root``, and run until the stack closes."""
    names = [*ALIASES, "clients"]
    if backend == "folder":
        locations = {name: str(folder / name) for name in names}
        pids: tuple[int, ...] = ()
    else:
        nodes = peers.start_nodes(f"{backend}-of-{folder.name}", workspace, stack, root=root)
        address = nodes.settings["LOCATION"].removesuffix("/0")
        locations = {name: f"{address}/{database}" for database, name in enumerate(names)}
        pids = nodes.pids
    aliases = {
        name: {"BACKEND": f"django_keyspace.backend.{class_name}", "LOCATION": locations[name], "OPTIONS": options}
        for name, (class_name, options) in ALIASES.items()
    }
    tasks = {"BACKEND": "django_keyspace.task_backend.KeyspaceBackend", "OPTIONS": {"alias": "tasks"}}
    return COMMON | {
        "IS_KEYSPACE": True,
        "SERVER_PIDS": pids,
        "INSTALLED_APPS": [*COMMON["INSTALLED_APPS"], "django_keyspace"],
        "DATABASES": {"default": django_setup.sqlite(folder / "site.sqlite3")},
        "CACHES": aliases,
        "CLIENTS_LOCATION": locations["clients"],
        "SESSION_ENGINE": "django_keyspace.sessions",
        "SESSION_CACHE_ALIAS": "sessions",
        "TASKS": {"default": tasks},
    }


def on_cache(backend: str, folder: Path, workspace: Workspace, stack: ExitStack) -> Settings:
    """Start another cache's server, and return the settings for it."""
    peer = stack.enter_context(peers.running([backend], workspace))[backend]
    return COMMON | {
        "SERVER_PIDS": peer.pids,
        "DATABASES": {"default": django_setup.sqlite(folder / "site.sqlite3")},
        "CACHES": {"default": peer.settings},
        "SESSION_ENGINE": "django.contrib.sessions.backends.cache",
    }


def on_database(backend: str, folder: Path, stack: ExitStack) -> Settings:
    """Start PostgreSQL or SQLite, and return the settings for it."""
    database = stack.enter_context(PLACES[backend](folder))
    settings = COMMON | {
        "DATABASES": {"default": database | {"CONN_MAX_AGE": None}}
    }  # or db_worker connects for each task
    if backend == "postgresql":
        pid, *_ = (folder / "postgresql" / "postmaster.pid").read_text().split()
        settings["SERVER_PIDS"] = (int(pid),)
    else:
        database["OPTIONS"]["transaction_mode"] = "EXCLUSIVE"  # as django-tasks-db asks
    if importlib.util.find_spec("django_tasks_db"):
        settings["INSTALLED_APPS"] = [*COMMON["INSTALLED_APPS"], "django_tasks_db"]
        settings["TASKS"] = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}
    return settings
