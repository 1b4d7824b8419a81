"""Turns what a site passes as tags into their names: ``"prices"``, ``"shop.product"`` and ``"shop.product:7"``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

from django.utils.functional import Promise

from django_keyspace._utils.quoting import shown
from django_keyspace.backend.memoize import legible_key, loaded_pk
from django_keyspace.exceptions import InvalidArgument

TAG_BYTES_MAX: Final = 700


def names_of(tags: object) -> set[str]:
    """Return the names of a tag, or of an iterable of tags.

    Raises:
        InvalidArgument: something is not text, a saved model instance or a model class.
    """
    return set(_names(tags, levels=2))


def lineage(model: Any) -> list[Any]:
    """Return the models whose rows make up an object of a model: a proxy's concrete model, and inherited tables."""
    concrete = getattr(model._meta, "concrete_model", None) or model
    return [concrete, *getattr(concrete._meta, "all_parents", ())]


def instance_name(model: Any, pk: object) -> str:
    """Return the name of the tag of a model's object."""
    return legible_key(f"{model._meta.label_lower}:", str(pk))


def _names(tag: Any, levels: int) -> Iterator[str]:
    if isinstance(tag, str):
        yield _checked(str.__str__(tag))
    elif isinstance(tag, type) and _is_model(tag):
        yield from (model._meta.label_lower for model in lineage(tag))
    elif _is_model(tag.__class__):  # not type(): request.user is a lazy object
        if tag.pk is None:
            raise InvalidArgument(f"A {tag.__class__.__name__} without a primary key cannot be a tag. Save it first.")
        for model in lineage(tag.__class__):
            pk = loaded_pk(tag)
            yield instance_name(model, pk if model._meta.pk is tag._meta.pk else getattr(tag, model._meta.pk.attname))
    elif levels and isinstance(tag, Iterable) and not isinstance(tag, bytes | Promise):
        for each in tag:
            yield from _names(each, levels - 1)
    elif getattr(tag, "is_anonymous", False) is not True:  # an anonymous user never changes
        raise InvalidArgument(
            f"A tag must be text, a saved model instance or a model class, not {shown(tag, 80)}. Nothing was changed."
        )


def _is_model(cls: Any) -> bool:
    meta = getattr(cls, "_meta", None)
    return hasattr(meta, "label_lower") and not getattr(meta, "abstract", False)


def _checked(name: str) -> str:
    try:
        size_bytes = len(name.encode())
    except UnicodeEncodeError:
        size_bytes = 0
    if not 0 < size_bytes <= TAG_BYTES_MAX:
        raise InvalidArgument(
            f"A tag must have 1 to {TAG_BYTES_MAX} bytes of UTF-8, not {shown(name, 80)}. Nothing was changed."
        )
    return name
