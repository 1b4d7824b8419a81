"""Signals of models. Each also calls the receivers of Django's signal that name the model as their sender.

Django's receivers without a sender expect models with tables, and are never called.

``pre_save(sender, instance, raw, using, update_fields)``, ``post_save(..., created)``, ``pre_delete(sender, instance, using)``
and ``post_delete``. The sender is the model's class. Async methods await async receivers.
"""

from typing import Any, Final

from asgiref.sync import async_to_sync, sync_to_async
from django.db.models import signals as orm_signals
from django.dispatch import Signal

from django_keyspace.kv.django_internals import receivers_of_sender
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


class RelayedSignal(ModelSignal):
    """A signal that stands in for one of Django's. A receiver that is connected to both is called once."""

    def __init__(self, orm_signal: Signal) -> None:
        super().__init__()
        self._orm_signal = orm_signal

    def has_listeners(self, sender: Any = None) -> bool:
        """Return True if either signal has a receiver for the model."""
        return super().has_listeners(sender) or any(receivers_of_sender(self._orm_signal, sender))

    def send(self, sender: Any, **named: Any) -> list[tuple[Any, Any]]:
        """Call the receivers, and then those of Django's signal."""
        responses = super().send(sender, **named)
        sync_receivers, async_receivers = self._orm_receivers(sender)
        for receiver in [*sync_receivers, *map(async_to_sync, async_receivers)]:
            responses.append((receiver, receiver(signal=self._orm_signal, sender=sender, **named)))
        return responses

    async def asend(self, sender: Any, **named: Any) -> list[tuple[Any, Any]]:
        """Async version of :meth:`send`."""
        responses = await super().asend(sender, **named)
        sync_receivers, async_receivers = self._orm_receivers(sender)
        for receiver in [*map(sync_to_async, sync_receivers), *async_receivers]:
            responses.append((receiver, await receiver(signal=self._orm_signal, sender=sender, **named)))
        return responses

    def _has_async_receivers(self, sender: type) -> bool:
        _, async_receivers = self._orm_receivers(sender)
        return bool(async_receivers) or super()._has_async_receivers(sender)

    def _orm_receivers(self, sender: type) -> tuple[list[Any], list[Any]]:
        """Return the sync and the async receivers that only Django's signal has for a model."""
        return receivers_of_sender(self._orm_signal, sender, unless_connected_to=self)


pre_save: Final = RelayedSignal(orm_signals.pre_save)
"""Sent before an object is saved, with the arguments of Django's signal."""
post_save: Final = RelayedSignal(orm_signals.post_save)
"""Sent after an object is saved, with the arguments of Django's signal."""
pre_delete: Final = RelayedSignal(orm_signals.pre_delete)
"""Sent before an object is deleted, with the arguments of Django's signal."""
post_delete: Final = RelayedSignal(orm_signals.post_delete)
"""Sent after an object is deleted, with the arguments of Django's signal."""
