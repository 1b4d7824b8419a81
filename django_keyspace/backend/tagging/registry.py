"""The models of ``tags.register()``, and the signal receivers that turn their changes into names of tags."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from django.db import connections
from django.db.models import signals
from django.db.models.fields.related import lazy_related_operation

from django_keyspace._utils.quoting import shown
from django_keyspace.backend.tagging.names import class_names, instance_name, lineage, names_of, registered_tags
from django_keyspace.exceptions import InvalidArgument


def is_key_value_model(model: type) -> bool:
    """Return whether a class is a key-value model, without importing their package."""
    return any(base.__module__ == "django_keyspace.kv.model" for base in model.__mro__)


class Registry:
    """Watches registered models.

    Args:
        changed: gets the names of changed tags, and the database connection that changed them or None.
    """

    def __init__(self, changed: Callable[[Collection[str], Any], None]) -> None:
        self._changed = changed
        self._registered: set[type] = set()

    def add(self, model: Any) -> None:
        """Register a model. The caller connects the signals of a key-value model.

        Raises:
            InvalidArgument: the argument is not a concrete model class.
        """
        meta = getattr(model, "_meta", None)
        if not isinstance(model, type) or meta is None or getattr(meta, "abstract", False):
            raise InvalidArgument(f"tags.register() takes concrete model classes, not {shown(model, 80)}.")
        self._registered.update(lineage(model))
        registered_tags.update(class_names(model))
        if not is_key_value_model(model):
            signals.class_prepared.connect(self._watch)
            for models in list(meta.apps.all_models.values()):
                for other in list(models.values()):
                    self._watch(other)

    def key_value_object_changed(self, sender: type, instance: object, **details: object) -> None:
        """Receive ``post_save`` and ``post_delete`` of a key-value model."""
        self._changed(names_of([sender, instance]), None)

    def _is_registered(self, model: type) -> bool:
        return not self._registered.isdisjoint(lineage(model))

    def _watch(self, sender: Any, **details: object) -> None:
        """Connect the signals of a model that shares rows or a relation with a registered one.

        Receivers without a sender would cost all other models their fast deletes.
        """
        if is_key_value_model(sender):
            return
        if self._is_registered(sender):
            signals.post_save.connect(self._object_changed, sender)
            signals.post_delete.connect(self._object_changed, sender)
        for field in sender._meta.local_many_to_many:
            if field.remote_field.through is not None:
                lazy_related_operation(
                    self._watch_relation, sender, field.remote_field.model, field.remote_field.through
                )

    def _watch_relation(self, model: type, related: type, through: type) -> None:
        if self._is_registered(model) or self._is_registered(related):
            signals.m2m_changed.connect(self._relation_changed, through)

    def _object_changed(self, sender: type, instance: object, using: str, **details: object) -> None:
        self._changed(names_of([sender, instance]), connections[using])

    def _relation_changed(
        self,
        sender: Any,
        instance: Any,
        action: str,
        model: Any,
        pk_set: Collection[object] | None,
        using: str,
        **details: Any,
    ) -> None:
        if action == "pre_clear":  # afterwards, the related objects can no longer be found
            is_reverse = details["reverse"]
            fields = (model if is_reverse else type(instance))._meta.many_to_many
            field = next(field for field in fields if field.remote_field.through is sender)
            ends = [field.m2m_field_name(), field.m2m_reverse_field_name()]
            own, other = ends[::-1] if is_reverse else ends
            pk_set = list(sender._base_manager.using(using).filter(**{own: instance}).values_list(other, flat=True))
        elif action not in ("post_add", "post_remove"):
            return
        if pk_set:
            related = {instance_name(table, pk) for table in lineage(model) for pk in pk_set}
            self._changed(names_of([instance, type(instance), model]) | related, connections[using])
