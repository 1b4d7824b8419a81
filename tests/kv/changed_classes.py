"""Defines one model again and again, as a site does that changes its class, and looks at what is stored."""

import io
from typing import Any

import pytest
from django.core.management import call_command

from django_keyspace import kv


@pytest.fixture(autouse=True)
def alone(only_models: Any) -> None:
    only_models("changed")


def run(*flags: str) -> str:
    call_command("keyspace_reindex", *flags, verbosity=0, stdout=(out := io.StringIO()), stderr=io.StringIO())
    return out.getvalue()


def define(meta: dict[str, Any] | None = None, **fields: Any) -> Any:
    options = type("Meta", (), {"app_label": "changed", **(meta or {})})
    return type(kv.Model)("Item", (kv.Model,), {"__module__": __name__, "Meta": options, **fields})


def erase(model: Any, prefix: bytes) -> None:
    assert model._storage()._send_operation("prune", model._storage().database, prefix)


def records(model: Any) -> list[dict[str, Any]]:
    storage = model._storage()
    return [storage.codec.data_of(record) for rows in storage.pages(model._meta.record_prefix) for _, record in rows]
