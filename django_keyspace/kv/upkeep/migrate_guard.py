"""Stops ``migrate`` if a change of a class would hide objects or values, or leave a unique field unenforced.

This is no system check. Those would also stop ``keyspace_reindex``, which is the remedy, and ``call_command`` skips them.
"""

import functools
from collections.abc import Iterator
from typing import Any

from django.apps import AppConfig, apps
from django.core.management.base import CommandError

from django_keyspace.backend.aliases import valid_configs
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.registry import get_models
from django_keyspace.kv.upkeep.unclaimed_objects import find_unclaimed, has_store, hidden_objects


def refuse_unsafe_changes(app_config: AppConfig, **kwargs: object) -> None:
    """Raise CommandError with a line for each such change. This receives ``pre_migrate``."""
    # The signal is sent for each app that has a models module.
    first_app = next((config for config in apps.get_app_configs() if config.models_module is not None), None)
    if app_config is first_app and (problems := list(unsafe_changes())):
        raise CommandError("\n".join(problems))


def unsafe_changes() -> Iterator[str]:
    """Yield a message for each change that has to be settled first. Stores that cannot be reached are skipped."""
    configs = valid_configs()
    # The system checks report a model that cannot be used at all.
    models = [model for model in get_models() if model._meta.using in configs and not model._meta.problems]
    list_unclaimed = functools.cache(lambda: list(find_unclaimed(None)))
    unreachable_aliases = set()
    for model in models:
        meta = model._meta
        if meta.using in unreachable_aliases:
            continue
        try:
            for unclaimed in hidden_objects(model, list_unclaimed):
                yield unclaimed.refusal(meta)
            if has_store(configs[meta.using]):
                yield from _unenforced_indexes(model)
                _record_field_rules(model)
        except ModelChanged as error:
            yield str(error)
        except KeyspaceError:
            unreachable_aliases.add(meta.using)  # an outage must neither stop a deploy nor delay it once per model


def _unenforced_indexes(model: Any) -> Iterator[str]:
    """Yield a message for each unique index that lacks objects. Raises ModelChanged if the objects cannot be read.

    Building the index here would not last: each write of a worker with the former class makes it incomplete again.
    """
    storage = model._storage()
    storage.schema.forget()
    _, state = storage._run(storage.schema.read())
    label = storage.meta.label
    for name, index in storage.meta.indexes.items():
        if index.unique and name not in state.ready and storage._run(storage.committed.number_of_records()):
            rule = index.title if index.is_partial else f"that {', '.join(index.field_names)} is unique"
            yield (
                f"{label} does not enforce yet {rule}. Once no process writes with the former class, run "
                f"manage.py keyspace_reindex {label}."
            )


def _record_field_rules(model: Any) -> None:
    """Record that a model with custom fields has nothing to convert, as when it is empty at present.

    Otherwise the next write of a worker of release 0.18.0 would stop the model, although ``migrate`` has passed.
    """
    storage = model._storage()
    if not storage.codec.rules.plans:
        return
    records, _ = storage._run(storage.schema.read())
    if any(records):  # a model that was never written must stay so: see hidden_objects()
        storage._run(storage.schema.rules.store_if_missing())
