"""Creates the content types and permissions of key-value models after ``migrate``, as Django does for its own models."""

from __future__ import annotations

from typing import Any

from django.apps import AppConfig
from django.apps import apps as installed
from django.db import DEFAULT_DB_ALIAS, router

from django_keyspace.kv.registry import get_models


def create_permissions(
    app_config: AppConfig, using: str = DEFAULT_DB_ALIAS, apps: Any = installed, **kwargs: object
) -> None:
    """Receive ``post_migrate``. Apps without a models module get no signal, so that of ``auth`` stands in for all."""
    try:
        content_types = apps.get_model("contenttypes.ContentType")
        permissions = apps.get_model("auth.Permission")
    except LookupError:
        return
    if not router.allow_migrate_model(using, permissions):
        return
    for model in get_models(None if app_config.label == "auth" else app_config.label):
        meta = model._meta
        if meta.app_config is None:
            continue
        kind, _ = content_types.objects.using(using).get_or_create(app_label=meta.app_label, model=meta.model_name)
        usual = [
            (f"{verb}_{meta.model_name}", f"Can {verb} {meta.verbose_name_raw}") for verb in meta.default_permissions
        ]
        for codename, name in (*usual, *meta.permissions):
            permissions.objects.using(using).get_or_create({"name": name}, content_type=kind, codename=codename)
