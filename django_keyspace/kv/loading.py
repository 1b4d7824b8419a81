"""Decides which of a site's own code runs when an object is loaded."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Sequence
from typing import Any, Literal

from django.db.models.signals import post_init, pre_init

from django_keyspace.kv.django_internals import ModelHooks, own_receivers

FromDb = Callable[[str, Sequence[str], Sequence[Any]], Any]


class Loading:
    """How the objects of a model are made from their values.

    Attributes:
        from_db: the model's ``from_db``, or the inherited one if the site uses that name for something else.
    """

    def __init__(self, model: Any) -> None:
        self._model = model
        root = next(base for base in model.__mro__ if ModelHooks in base.__bases__)
        overridden = {
            name
            for name in ("__init__", "__setattr__", "from_db")
            if inspect.getattr_static(model, name) is not inspect.getattr_static(root, name)
        }
        self.from_db: FromDb = model.from_db
        if "from_db" in overridden and not _is_from_db(model):
            overridden.remove("from_db")
            self.from_db = vars(root)["from_db"].__get__(None, model)
        descriptors = [type(inspect.getattr_static(model, field.attname, None)) for field in model._meta.fields]
        self._has_hooks = bool(overridden) or any(
            hasattr(each, "__set__") and not each.__module__.startswith("django.") for each in descriptors
        )

    def is_plain(self) -> bool:
        """Return True if the values can be put into an object directly. Receivers may be connected at any time."""
        model = self._model
        if not (self._has_hooks or post_init.receivers or pre_init.receivers) or model._meta.plain_loading:
            return True
        return not (self._has_hooks or own_receivers(post_init, model) or own_receivers(pre_init, model))


def _is_from_db(model: Any) -> bool:
    """Return True if a model's ``from_db`` can be called like Django's. The name was free in release 0.1.0."""
    is_of_class = isinstance(inspect.getattr_static(model, "from_db"), classmethod | staticmethod)
    return is_of_class and _accepts(inspect.signature(model.from_db), None, None, None)


@functools.cache
def constructor_arguments(
    constructor: Callable[..., None], names: tuple[str, ...]
) -> Literal["keywords", "positions"] | None:
    """Return how to pass stored values to a constructor; None if it was not written for loading."""
    signature = inspect.signature(constructor)
    kinds = {parameter.kind for parameter in signature.parameters.values()}
    if inspect.Parameter.VAR_POSITIONAL not in kinds:
        return None
    if inspect.Parameter.VAR_KEYWORD not in kinds:
        return "positions" if _accepts(signature, None, *names) else None
    return "keywords" if _accepts(signature, None, **dict.fromkeys(names)) else None


def _accepts(signature: inspect.Signature, /, *args: object, **kwargs: object) -> bool:
    try:
        signature.bind(*args, **kwargs)
    except TypeError:
        return False
    return True
