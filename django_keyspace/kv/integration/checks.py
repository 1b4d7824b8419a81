"""System checks for ORM habits that silently misbehave with key-value models, and for objects that need repair."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from django.apps import AppConfig, apps
from django.core.checks import WARNING, CheckMessage, Error, Tags, Warning, register

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace.backend.aliases import keyspace_cache, valid_configs
from django_keyspace.exceptions import ConfigurationError, KeyspaceError
from django_keyspace.kv.access.shared_databases import missing_model_prefix
from django_keyspace.kv.django_internals import check_own_fields
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.integration.field_checks import field_problem
from django_keyspace.kv.manager import Manager
from django_keyspace.kv.registry import get_models
from django_keyspace.kv.upkeep.unclaimed_objects import has_store

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model

type Apps = Sequence[AppConfig] | None


def _models(app_configs: Apps) -> list[type[Model]]:
    return [model for model in get_models() if app_configs is None or model._meta.app_config in app_configs]


@register(Tags.models)
def check_model_prefixes(app_configs: Apps = None, **kwargs: object) -> list[CheckMessage]:
    """Report the aliases whose models are refused for lack of a ``model_prefix``."""
    aliases_with_models = {model._meta.using for model in _models(app_configs)}
    return [
        Error(*problem, id="keyspace.E106")
        for alias in valid_configs()
        if alias in aliases_with_models and (problem := missing_model_prefix(alias, keyspace_cache(alias)))
    ]


@register(Tags.models)
def check_unnamed_aliases(app_configs: Apps = None, **kwargs: object) -> list[CheckMessage]:
    """Report models that live in the cache only because they name no alias, although the site has a durable one."""
    configs = valid_configs()
    durable_alias = next((alias for alias, config in configs.items() if not config.evictable), None)
    if durable_alias is None or "default" not in configs or not configs["default"].evictable:
        return []
    return [
        Error(
            f"{model._meta.label} has no Meta.using, so its objects go to the cache 'default'. A backup or a move of "
            f"{durable_alias!r} would leave them out.",
            hint=f"Set using = {durable_alias!r} in its Meta. If it already has objects, set using = 'default'.",
            obj=model,
            id="keyspace.E107",
        )
        for model in _models(app_configs)
        if not any(vars(cls)["_meta"].names_alias for cls in model.__mro__ if "_meta" in vars(cls))
    ]


@register(Tags.models)
def check_query_sets(app_configs: Apps = None, **kwargs: object) -> list[CheckMessage]:
    """Report the QuerySets whose constructor uses the attribute ``query`` for something else."""
    messages: list[CheckMessage] = []
    for model in _models(app_configs):
        for query_set_class in dict.fromkeys(manager._queryset_class for manager in model._meta.managers):
            try:
                query_set_class(model)
            except ConfigurationError as error:
                messages.append(Error(str(error), obj=model, id="keyspace.E108"))
            except Exception as error:  # the site's get_queryset() may pass further arguments
                reraise_interrupt(error)
    return messages


@register(Tags.models)
def check_hooks(app_configs: Apps = None, **kwargs: object) -> list[CheckMessage]:
    """Warn about receivers of ``class_prepared`` that have failed, as for lack of a table."""
    return [
        Warning(
            f"A receiver of class_prepared failed for the key-value model {model._meta.label}: {error!r}.",
            obj=model,
            id="keyspace.W114",
        )
        for model in _models(app_configs)
        if (error := model._meta.prepare_error)
    ]


@register(Tags.models)
def check_fields(app_configs: Apps = None, **kwargs: object) -> list[CheckMessage]:
    """Run the checks of fields, and overrides of ``check``. Errors become warnings, since the model may work anyway."""
    results: list[CheckMessage] = []
    for model in _models(app_configs):
        for check in _checks_of(model):
            try:
                messages = list(check())
            except Exception as error:  # it may need a table
                reraise_interrupt(error)
                text = f"A check failed for the key-value model {model._meta.label}: {error!r}."
                messages = [Warning(text, obj=model, id="keyspace.W114")]
            for message in messages:
                level = min(message.level, WARNING)
                results.append(CheckMessage(level, message.msg, message.hint, message.obj, message.id))
    return results


def _checks_of(model: Any) -> list[Callable[[], list[CheckMessage]]]:
    """Return the check of a model's fields, or the model's override of it, and then the overrides of its managers."""
    # A field may have the name, too.
    own_check: Any = model.check if inspect.ismethod(model.check) else partial(check_own_fields, model)
    checks = [own_check]
    for attribute in vars(model).values():
        if isinstance(attribute, Manager) and inspect.ismethod(getattr(attribute, "check", None)):
            manager: Any = attribute  # only its subclass has check()
            checks.append(manager.check)
    return checks


@register(Tags.models)
def check_relations(app_configs: Apps = None, **kwargs: object) -> list[CheckMessage]:
    """Warn about relations from a table to a key-value model, which Django reports as missing."""
    kv_models = {model._meta.label_lower: model for model in get_models()}
    messages: list[CheckMessage] = []
    for orm_model in apps.get_models():
        meta = orm_model._meta
        if app_configs is not None and meta.app_config not in app_configs:
            continue
        for field in (*meta.local_fields, *meta.local_many_to_many, *meta.private_fields):
            target: Any = getattr(field.remote_field, "model", None)
            if isinstance(target, str):
                # Django leaves a name unresolved if it is not that of a table.
                label = target if "." in target else f"{meta.app_label}.{target}"
                target = kv_models.get(label.lower())
            if target in kv_models.values():
                text = f"A {type(field).__name__} cannot point at the key-value model {target._meta.label}."
                hint = "Store the object's key in an ordinary field, or use a GenericForeignKey."
                messages.append(Warning(text, hint=hint, obj=field, id="keyspace.W115"))
    return messages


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
    """Warn about models whose stored objects need ``keyspace_reindex``. Stores that cannot be reached are skipped."""
    aliases_to_ask = {alias for alias, config in valid_configs().items() if has_store(config)}
    messages: list[CheckMessage] = []
    for model in _models(app_configs):
        meta = model._meta
        # A model with mistakes in its class cannot open its storage.
        if meta.using not in aliases_to_ask or meta.problems:
            continue
        try:
            storage = model._storage()
            repairs = storage._run(storage.schema.pending_repairs())
        except ModelChanged as error:
            messages.append(Warning(str(error), obj=model, id="keyspace.W111"))
            continue
        except KeyspaceError:
            aliases_to_ask.remove(meta.using)  # an outage must neither stop a deployment nor delay it once per model
            continue
        if repairs:
            hint = f"Run manage.py keyspace_reindex {meta.label} once all processes have the new code."
            messages.append(Warning(f"{meta.label}: {'; '.join(repairs)}.", hint=hint, obj=model, id="keyspace.W111"))
    return messages
