"""Helpers for the tests that move data between stores."""

from collections.abc import Iterator
from typing import Any

import pytest
from django.core.cache import caches
from django.db import models

from django_keyspace import kv
from django_keyspace.kv import registry
from tests.management.conftest import run


@pytest.fixture(autouse=True)
def forget_models() -> Iterator[None]:
    yield
    for model in registry.get_models("moves"):
        registry.forget(model)


def member_model(using: str = "default", index: object = "plan") -> Any:
    meta = type("Meta", (), {"app_label": "moves", "using": using, "indexes": [index], "unique": ["email"]})
    fields = {"email": models.CharField(max_length=40), "plan": models.CharField(max_length=9, default="free")}
    return type(kv.Model)("Member", (kv.Model,), {"__module__": __name__, "Meta": meta, **fields})


def succeed(*words: Any) -> str:
    ran = run(*words)
    assert ran.code == 0, (ran.error, ran.out)
    return ran.out


def token(alias: str = "default") -> int:
    with caches[alias].lock("report", wait=0) as lock:
        return lock.token
