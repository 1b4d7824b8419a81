"""Creates the content types and permissions of key-value models after ``migrate``, as Django does for its own models."""

from typing import Any

from django.apps import AppConfig
from django.apps import apps as installed
from django.db import DEFAULT_DB_ALIAS, router

from django_keyspace.kv.registry import get_models


def create_permissions(
    app_config: AppConfig, using: str = DEFAULT_DB_ALIAS, apps: Any = installed, **kwargs: object
) -> None:
    """Create the missing content types and permissions of an app's key-value models. This receives ``post_migrate``.

    Django sends no signal for an app without a models module, so the signal for ``auth`` covers the models of all apps.
    """
    try:
        content_type_model = apps.get_model("contenttypes.ContentType")
        permission_model = apps.get_model("auth.Permission")
    # One of the two apps is not installed, or not migrated yet.
    except LookupError:
        return
    if not router.allow_migrate_model(using, permission_model):
        return
    for model in get_models(None if app_config.label == "auth" else app_config.label):
        meta = model._meta
        # Meta.app_label may name an app that is not installed.
        if meta.app_config is None:
            continue
        content_type, _ = content_type_model.objects.using(using).get_or_create(
            app_label=meta.app_label, model=meta.model_name
        )
        default_permissions = [
            (f"{verb}_{meta.model_name}", f"Can {verb} {meta.verbose_name_raw}") for verb in meta.default_permissions
        ]
        for codename, name in (*default_permissions, *meta.permissions):
            permission_model.objects.using(using).get_or_create(
                {"name": name}, content_type=content_type, codename=codename
            )
