"""System checks for habits that silently do something else with key-value models, and for objects that need repair."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from django.apps import AppConfig
from django.conf import settings
from django.core.checks import CheckMessage, Tags, Warning, register
from django.core.exceptions import ImproperlyConfigured
from django.db.models import signals

from django_keyspace.aliases import alias_config, keyspace_aliases
from django_keyspace.conf import Config
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.kv.django_internals import has_receiver_for
from django_keyspace.kv.field_checks import field_problem
from django_keyspace.kv.registry import get_models

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model

Apps = Sequence[AppConfig] | None


def _models(app_configs: Apps) -> list[type[Model]]:
    return [model for model in get_models() if app_configs is None or model._meta.app_config in app_configs]


def _configs() -> Iterator[tuple[str, Config]]:
    for alias in keyspace_aliases():
        try:
            yield alias, alias_config(alias)
        except (KeyspaceError, ImproperlyConfigured, ImportError):
            continue  # the checks of aliases report it


@register(Tags.models)
def check_key_prefixes(app_configs: Apps = None, **kwargs: object) -> list[CheckMessage]:
    """Warn about a ``KEY_PREFIX`` on a database with objects."""
    configs = dict(_configs())
    places = {alias: (config.location, config.database) for alias, config in configs.items()}
    used = {places.get(model._meta.using) for model in _models(app_configs)}
    return [
        Warning(
            f"CACHES[{alias!r}] has a KEY_PREFIX, which key-value models ignore: all sites that use this database share "
            "their objects.",
            hint="Set OPTIONS['model_prefix'] to '' for the site that owns the stored objects, and to a name for others.",
            id="keyspace.W110",
        )
        for alias, config in configs.items()
        if places[alias] in used and settings.CACHES[alias].get("KEY_PREFIX") and config.model_prefix is None
    ]


@register(Tags.models)
def check_receivers(app_configs: Apps = None, **kwargs: object) -> list[CheckMessage]:
    """Warn about receivers that would never be called."""
    return [
        Warning(
            f"{model._meta.label} never sends django.db.models.signals.{name}, but a receiver waits for it.",
            hint=f"Connect the receiver to kv.{name}.",
            obj=model,
            id="keyspace.W112",
        )
        for model in _models(app_configs)
        for name in ("pre_save", "post_save", "pre_delete", "post_delete")
        if has_receiver_for(getattr(signals, name), model)
    ]


@register(Tags.models)
def check_collations(app_configs: Apps = None, **kwargs: object) -> list[CheckMessage]:
    """Warn about fields with ``db_collation``."""
    return [
        Warning(
            "Key-value models ignore db_collation: text is compared and sorted by code point.",
            hint="Remove db_collation. To ignore case, store the text in lower case.",
            obj=field,
            id="keyspace.W113",
        )
        for model in _models(app_configs)
        for field in model._meta.fields
        if getattr(field, "db_collation", None)
    ]


@register(Tags.models)
def check_custom_fields(app_configs: Apps = None, **kwargs: object) -> list[CheckMessage]:
    """Warn about custom fields that need a database."""
    return [
        Warning(
            f"{type(plan.field).__name__} does not work in a key-value model: {problem}.",
            hint="Convert the value to a number, text or bytes in get_prep_value(), and back in from_db_value().",
            obj=plan.field,
            id="keyspace.W130",
        )
        for model in _models(app_configs)
        for plan in model._meta.plans.values()
        if (problem := field_problem(plan))
    ]


@register(Tags.database)
def check_objects_on_migrate(
    app_configs: Apps = None, databases: object = None, **kwargs: object
) -> list[CheckMessage]:
    """Run :func:`check_objects` with ``migrate`` and ``check --database``."""
    return check_objects(app_configs) if databases else []


@register(Tags.models, deploy=True)
def check_objects(app_configs: Apps = None, **kwargs: object) -> list[CheckMessage]:
    """Ask the stores whether their objects fit the models."""
    reachable = {alias for alias, config in _configs() if config.is_remote or os.path.isdir(config.location)}
    found: list[CheckMessage] = []
    for model in _models(app_configs):
        meta = model._meta
        if meta.using not in reachable or meta.problems:
            continue
        try:
            storage = model._storage()
            repairs = storage._run(storage.schema.pending_repairs())
        except KeyspaceError:
            reachable.remove(meta.using)  # an outage must neither stop a deployment nor delay it once per model
            continue
        if repairs:
            hint = f"Run manage.py keyspace_reindex {meta.label} once all processes have the new code."
            found.append(Warning(f"{meta.label}: {'; '.join(repairs)}.", hint=hint, obj=model, id="keyspace.W111"))
    return found
