"""Decides which of a site's own code runs when an object is loaded."""

import inspect
from collections.abc import Callable
from typing import Any

from django.db.models.signals import post_init, pre_init

from django_keyspace._utils.signatures import signature_of
from django_keyspace.exceptions import ConfigurationError
from django_keyspace.kv.django_internals import ModelHooks, own_receivers


class Loading:
    """How the objects of a model are made from their values."""

    def __init__(self, model: Any) -> None:
        """Find out whether the site overrides anything that must run when an object is loaded.

        Raises ConfigurationError for a constructor that loading could not call.
        """
        self._model = model
        # This is kv.Model, which cannot be imported here without a cycle.
        kv_model = next(base for base in model.__mro__ if ModelHooks in base.__bases__)
        # The methods that the site's own classes or mixins define.
        overridden = {
            name
            for name in ("__init__", "__setattr__", "from_db")
            if any(name in vars(base) for base in model.__mro__ if base not in kv_model.__mro__)
        }
        meta = model._meta
        calls_init = "from_db" not in overridden and not meta.plain_loading
        if calls_init and not _takes_positions(model.__init__, 1 + len(meta.fields)):
            raise ConfigurationError(
                f"{meta.label}.__init__() cannot take the values of a stored object. As in the ORM, it must accept "
                "*args and pass them on. To load objects without it, set Meta.plain_loading = True."
            )
        self._has_hooks = bool(overridden) or any(has_setter(model, field.attname) for field in model._meta.fields)

    def is_plain(self) -> bool:
        """Return True if the values can be put into an object directly. Receivers may be connected at any time."""
        model = self._model
        if not (self._has_hooks or post_init.receivers or pre_init.receivers) or model._meta.plain_loading:
            return True
        return not (self._has_hooks or own_receivers(post_init, model) or own_receivers(pre_init, model))


def _takes_positions(function: Callable[..., object], count: int) -> bool:
    try:
        signature_of(function).bind(*range(count))
    except TypeError:
        return False
    return True


def has_setter(model: type, name: str) -> bool:
    """Return True if assigning to a field runs a descriptor that is not Django's."""
    descriptor = type(inspect.getattr_static(model, name, None))
    return hasattr(descriptor, "__set__") and not descriptor.__module__.startswith("django.")
