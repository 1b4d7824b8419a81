"""Finds the parts of a model's class that only a table would use. Ignoring them would store or show other values."""

from collections.abc import Callable, Iterator
from typing import Any, Final

from django_keyspace.kv.django_internals import ModelHooks
from django_keyspace.kv.errors import NotSupported

_SAVE_HOOKS: Final = ("save_base", "_save_table", "_save_parents", "_do_insert", "_do_update")
_FIELD_HOOKS: Final = ("get_placeholder", "get_placeholder_sql", "select_format")


def sql_hooks(model: Any) -> Iterator[tuple[str, str]]:
    """Yield a message and a hint for each method or option of a model that needs SQL."""
    label = model._meta.label
    # The site's classes and kv.Model, without Django's Model, which defines all these hooks.
    own_classes = model.__mro__[: model.__mro__.index(ModelHooks)]
    for hook in _SAVE_HOOKS:
        if hook == "save_base" and model._meta.calls_save_base:
            continue
        if any(callable(vars(cls).get(hook)) for cls in own_classes):
            yield f"{label} or one of its fields defines {hook}(), which needs a table.", "Move its code to save()."
    for field in model._meta.fields:
        yield from _sql_hooks_of_field(f"{label}.{field.name}", field)


def save_base(obj: object, *args: object, write: Callable[[], None] | None = None, **kwargs: object) -> None:
    """Stand in for Django's method, so that a receiver of ``class_prepared`` can run code around each save.

    ``save()`` calls the receiver's wrapper with ``write``, which sends the signals and stores the object.
    """
    if write is None:
        raise NotSupported("Key-value models do not support save_base. Call save().")
    write()


def _sql_hooks_of_field(label: str, field: Any) -> Iterator[tuple[str, str]]:
    for hook in _FIELD_HOOKS:
        method = getattr(field, hook, None)
        # Django's own methods, such as ArrayField's placeholder, only name the column's type.
        if method is not None and not getattr(method, "__module__", "").startswith("django."):
            yield (
                f"{label} is a {type(field).__name__}, whose {hook}() makes SQL.",
                "Convert the value in get_prep_value() and from_db_value() instead.",
            )
    if getattr(field, "db_collation", None):
        yield (
            f"{label} has a db_collation, but key-value models compare text by code point.",
            "Remove db_collation. To ignore case, store the text in lower case.",
        )
    if hasattr(field, "_wrap_do_update"):  # django-concurrency
        yield (
            f"{label} checks and increments its version in SQL.",
            "Remove the field. kv.ModelForm notices concurrent edits, and so does save() without Meta.merge_saves.",
        )
