"""Fixtures for models: an alias on each engine, and sync and async queries."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from django.test import override_settings

from django_keyspace import kv
from django_keyspace.kv import registry
from django_keyspace.operations import MODELS_BASE
from tests.contract.conftest import long_lived as long_lived
from tests.contract.conftest import place as place
from tests.contract.engines import Place
from tests.support.aliases import DATABASE, alias_params

DATABASES = {"default": DATABASE, "other": 1}


def settings_of(place: Place) -> dict[str, Any]:
    """``CACHES`` with the aliases "default" and "other", on two databases of a place."""
    return {
        alias: {
            "BACKEND": "django_keyspace.backend.KeyspaceCache",
            "LOCATION": place.location(database),
            **alias_params(**place.options, database=database),
        }
        for alias, database in DATABASES.items()
    }


@pytest.fixture
def no_waiting_for_readers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Readers trust no field record, so ``keyspace_reindex`` need not wait for them."""
    monkeypatch.setattr("django_keyspace.kv.schema.index_status.TRUSTED_S", 0)


@pytest.fixture
def alias(place: Place) -> Iterator[Place]:
    """The aliases "default" and "other" are on the engine, and no model has an object there."""
    for database in DATABASES.values():
        place.engine.execute("clear", MODELS_BASE + database, True)
    with override_settings(CACHES=settings_of(place)):
        yield place


@pytest.fixture(params=["sync", "async"])
def ask(request: pytest.FixtureRequest) -> Iterator[Callable[..., Any]]:
    """Calls a method of a query set or manager, or its async twin: ``ask(Visitor.objects, "get", pk=1)``."""
    if request.param == "sync":
        yield lambda query, method, *args, **kwargs: getattr(query, method)(*args, **kwargs)
        return
    with asyncio.Runner() as runner:
        yield lambda query, method, *args, **kwargs: runner.run(getattr(query, f"a{method}")(*args, **kwargs))


@pytest.fixture
def embedded_alias(store_folder: Path, settings: Any) -> None:
    """The aliases "default" and "other" are on a new store in this process: for what does not depend on the engine.

    Writes do not wait for the disk. Some tests make tens of thousands, which would take minutes on Windows.
    """
    settings.CACHES = {
        alias: {
            "BACKEND": "django_keyspace.backend.KeyspaceCache",
            "LOCATION": str(store_folder),
            **alias_params(database=database, durability="interval"),
        }
        for alias, database in DATABASES.items()
    }


Define = Callable[..., Any]


@pytest.fixture
def define(embedded_alias: None) -> Iterator[Define]:
    def make(*bases: type, meta: dict[str, Any] | None = None, **body: Any) -> Any:
        options = type("Meta", (), {"app_label": "like_orm", **(meta or {})})
        return type(kv.Model)("Thing", bases or (kv.Model,), {"__module__": __name__, "Meta": options, **body})

    yield make
    for model in kv.get_models("like_orm"):
        registry.forget(model)
