"""Keeps a preview of django-import-export from changing objects.

That package previews an import by running it in an SQL transaction that it rolls back, which leaves objects written.
"""

import functools
from importlib import import_module
from typing import Any

from django_keyspace.kv.model import Model
from django_keyspace.kv.transactions.block import atomic


class _Discard(Exception):
    """Rolls back the block of a preview."""


def discard_previews() -> None:
    """Make previews of key-value models run in a ``kv.atomic()`` block that is rolled back, if the package is installed."""
    try:
        resources = import_module("import_export.resources")
    except ImportError:
        return
    original = resources.Resource.import_data

    @functools.wraps(original)
    def import_data(self: Any, dataset: Any, dry_run: bool = False, *args: Any, **kwargs: Any) -> Any:
        model = getattr(self._meta, "model", None)
        if not (dry_run and isinstance(model, type) and issubclass(model, Model)):
            return original(self, dataset, dry_run, *args, **kwargs)
        try:
            with atomic(using=model._meta.using):
                result = original(self, dataset, dry_run, *args, **kwargs)
                raise _Discard
        except _Discard:
            return result

    resources.Resource.import_data = import_data
