"""The cache and the app that the examples of the documentation expect."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.test import modify_settings


def our_cache(folder: Path | str, **options: Any) -> dict[str, Any]:
    entry = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": str(folder), "OPTIONS": options}
    return {"default": entry}


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """An installed app ``shop``, in whose ``models.py`` the pages' models stand; nobody knows them afterwards."""
    from django_keyspace.kv import registry

    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "__init__.py").touch()
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setattr(registry, "_models", dict(registry._models))
    with modify_settings(INSTALLED_APPS={"append": "shop"}):
        yield
    sys.modules.pop("shop", None)
