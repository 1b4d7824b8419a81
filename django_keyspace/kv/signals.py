"""Signals of models. They are not Django's own, whose receivers expect models with tables.

``pre_save(sender, instance, raw, using, update_fields)``, ``post_save(..., created)``, ``pre_delete(sender, instance, using)``
and ``post_delete``. The sender is the model's class. Async methods await async receivers.
"""

from __future__ import annotations

from typing import Any, Final

from django.db.models import signals as orm_signals
from django.dispatch import Signal

from django_keyspace.kv.django_internals import own_receivers
from django_keyspace.kv.registry import get_model


class ModelSignal(Signal):
    """A signal that also takes the label of a model as the sender, as Django's do. The model must be defined already."""

    def connect(self, receiver: Any, sender: Any = None, *args: Any, **kwargs: Any) -> None:
        """Connect a receiver."""
        super().connect(receiver, _model_of(sender), *args, **kwargs)

    def disconnect(self, receiver: Any = None, sender: Any = None, *args: Any, **kwargs: Any) -> bool:
        """Disconnect a receiver. Returns False if it was not connected."""
        return super().disconnect(receiver, _model_of(sender), *args, **kwargs)

    def _has_async_receivers(self, sender: type) -> bool:
        _, async_receivers = self._live_receivers(sender)
        return bool(async_receivers)


def _model_of(sender: object) -> object:
    return get_model(sender) if isinstance(sender, str) else sender


pre_save: Final = ModelSignal()
"""Sent before an object is saved, with the arguments of Django's signal."""
post_save: Final = ModelSignal()
"""Sent after an object is saved, with the arguments of Django's signal."""
pre_delete: Final = ModelSignal()
"""Sent before an object is deleted, with the arguments of Django's signal."""
post_delete: Final = ModelSignal()
"""Sent after an object is deleted, with the arguments of Django's signal."""
outcome_unknown: Final = ModelSignal()
"""Internal. Sent in place of ``post_save`` or ``post_delete`` if the write may or may not have been applied.

The further argument ``error`` is the ``UnknownOutcome``.
"""

BY_NAME: Final = {"pre_save": pre_save, "post_save": post_save, "pre_delete": pre_delete, "post_delete": post_delete}
UNSENT_ID: Final = "keyspace.W112"


def unsent(name: str, model: Any) -> tuple[str, str] | None:
    """Return a message and a hint if a receiver waits for Django's signal of this name, and not for ours.

    Key-value models never send Django's signal, so that receiver would not be called. Returns None if there is none.
    """
    for receiver in own_receivers(getattr(orm_signals, name), model):
        if _unwrap_receiver(receiver) not in map(_unwrap_receiver, own_receivers(BY_NAME[name], model)):
            path = (
                f"{receiver.__module__}.{getattr(_unwrap_receiver(receiver), '__qualname__', type(receiver).__name__)}"
            )
            return (
                f"{model._meta.label} never sends django.db.models.signals.{name}, but {path} waits for it.",
                f"Connect the receiver to kv.{name}, with sender={model.__name__}.",
            )
    return None


def _unwrap_receiver(receiver: object) -> object:
    return getattr(receiver, "awaitable", receiver)  # async receivers come wrapped
