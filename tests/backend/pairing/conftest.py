"""A site in production, inside this process: it has a real SQL database, and does not count as a test run."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.apps import apps
from django.core.cache import caches
from django.db import connections
from django.db.models.signals import post_migrate
from django.db.utils import ConnectionHandler

from django_keyspace.backend.alias_state import forget_alias_states
from django_keyspace.backend.pairing import rules
from django_keyspace.kv import registry as models
from django_keyspace.store import forget_store
from django_keyspace.store.stores import registry
from tests.management.moves import member_model

DURABLE = "django_keyspace.backend.DurableCache"


class Site:
    """Starts one "process" of a site after another.

    Attributes:
        root: the folder of its stores and SQLite files.
        members: the manager of a model on the ``records`` alias.
    """

    def __init__(self, root: Path, settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self._settings = settings
        self._monkeypatch = monkeypatch
        self.use_sqlite("db.sqlite3")
        self.start()
        self.members = member_model("records").objects

    @property
    def records(self) -> Any:
        return caches["records"]

    def start(self, location: object = "records", *, debug: bool = False, **options: Any) -> None:
        """Forget all that the last process knew. ``location`` is a URL, or a folder below ``root``."""
        for path, store in list(registry._stores.items()):
            if Path(path).is_relative_to(self.root):
                forget_store(store)
        forget_alias_states()
        self._settings.DEBUG = debug
        self._settings.CACHES = {
            "default": {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": str(self.root / "cache")},
            "records": {
                "BACKEND": DURABLE,
                "LOCATION": str(location if "://" in str(location) else self.root / str(location)),
                "OPTIONS": options,
            },
        }

    def use_sqlite(self, name: str, **options: Any) -> None:
        self.use_sql({"ENGINE": "django.db.backends.sqlite3", "NAME": self.root / name, "OPTIONS": options})

    def use_sql(self, database: dict[str, Any]) -> None:
        """Replace the default database, for the processes that start from now on."""
        self.drop_connection()
        configured = ConnectionHandler({"default": database}).settings["default"]
        self._monkeypatch.setitem(connections.settings, "default", configured)

    def drop_connection(self) -> None:
        for connection in connections.all(initialized_only=True):
            connection.close()
            del connections[connection.alias]

    def migrate(self) -> None:
        """Send the signal with which ``migrate`` ends."""
        app = apps.get_app_config("django_keyspace")
        post_migrate.send(app, app_config=app, verbosity=0, interactive=False, using="default")

    def order(self) -> int:
        """Create an object, and return how many there are."""
        self.members.create(email=f"m{self.members.count()}")
        return self.members.count()

    def rows(self) -> list[tuple[str, str]]:
        """Return the alias and the store's id of each row in SQL."""
        with connections["default"].cursor() as cursor:
            cursor.execute("SELECT alias, store_id FROM django_keyspace_pairing")
            return cursor.fetchall()


@pytest.fixture
def site(tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch, django_db_blocker: Any) -> Iterator[Site]:
    """A new site that has not been migrated. Its ``records`` alias has the folder of that name."""
    for module in ("alias_state", "pairing.site"):
        monkeypatch.setattr(f"django_keyspace.backend.{module}.sandboxes", [])
    # On a busy machine, SQL may take longer than a site would wait.
    monkeypatch.setattr(rules, "CALL_WAIT_S", 60.0)
    monkeypatch.setattr(rules, "COMMAND_WAIT_S", 60.0)
    monkeypatch.setattr(models, "_models", {})
    test_connection = connections["default"]
    del connections["default"]
    with django_db_blocker.unblock(), contextlib.ExitStack() as stack:
        stack.callback(connections.__setitem__, "default", test_connection)
        stack.callback(forget_alias_states)
        running_site = Site(tmp_path, settings, monkeypatch)
        stack.callback(models.forget, running_site.members.model)
        stack.callback(running_site.drop_connection)
        yield running_site


@pytest.fixture
def live_site(site: Site) -> Site:
    """A site that has been migrated, and has one object."""
    site.migrate()
    site.order()
    return site
