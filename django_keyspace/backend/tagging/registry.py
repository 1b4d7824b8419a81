"""The models of ``tags.register()``, and the signal receivers that turn their changes into names of tags.

Other models need receivers too. A *through* model joins the two *ends* of a many-to-many relation, and its rows change them.
Deleting an object of a *watched* model can change a registered object without a signal, as with ``SET_NULL``. Deleting one of a
*moving* model can point a through row to another object. ``changed_rows.py`` finds these models.

Writes without any signal are left to ``bulk_writes.py``, and key-value models to ``key_value_models.py``.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from django.db import connections
from django.db.models import signals
from django.db.models.fields.related import lazy_related_operation
from django.dispatch import Signal

from django_keyspace._utils.quoting import shown
from django_keyspace.backend.tagging import transactions
from django_keyspace.backend.tagging.bulk_writes import BulkWriteWatcher
from django_keyspace.backend.tagging.changed_rows import Deletion, Relations, row_names, target_names
from django_keyspace.backend.tagging.key_value_models import is_key_value_model
from django_keyspace.backend.tagging.names import class_names, is_registered, names_of, registered_tags
from django_keyspace.backend.tagging.statements import Changed
from django_keyspace.exceptions import InvalidArgument


def _dispatch_uid(entry: tuple[Any, ...]) -> object:
    (dispatch_uid, _), *_ = entry
    return dispatch_uid


def _is_connected(signal: Signal, dispatch_uid: str, sender: type) -> bool:
    lookup_key = (dispatch_uid, id(sender))
    return any(key == lookup_key for key, *_ in signal.receivers)


def connect_first(signal: Signal, receiver: Callable[..., None], sender: type) -> None:
    """Connect a bound method to a signal. If other receivers precede it, connect it a second time, ahead of them.

    It has to run first, because another receiver may raise, which skips the rest although the change is committed. It has to
    run after them too, because they may change the row again.
    """
    uid = f"{__name__}.{id(receiver.__self__)}"  # type: ignore[attr-defined]
    if signal.has_listeners(sender) and not _is_connected(signal, uid, sender):
        first_uid = f"{uid}.first"
        signal.connect(receiver, sender, dispatch_uid=first_uid)
        # Django has no way to connect ahead of other receivers. The sort is stable, so they keep their order.
        with signal.lock:
            signal.receivers.sort(key=lambda entry: _dispatch_uid(entry) != first_uid)
            signal.sender_receivers_cache.clear()
    signal.connect(receiver, sender, dispatch_uid=uid)


def require_concrete(model: object) -> None:
    """Raise ``InvalidArgument`` unless an argument of ``register()`` is a concrete model class."""
    meta = getattr(model, "_meta", None)
    if not isinstance(model, type) or meta is None or getattr(meta, "abstract", False):
        raise InvalidArgument(f"tags.register() takes concrete model classes, not {shown(model, 80)}.")


def named_fields(models: Iterable[Any], names: object) -> set[tuple[str, str]]:
    """Return the fields that the ``exclude`` of ``register()`` names, in the form of ``excluded_fields``.

    Raises:
        InvalidArgument: none of the models has a field of such a name.
    """
    if isinstance(names, str) or not isinstance(names, Iterable):
        names = () if names is None else [names]
    fields = [field for model in models for field in model._meta.concrete_fields]
    excluded: set[tuple[str, str]] = set()
    for name in names:
        matches = [field for field in fields if name in (field.name, field.attname)]
        if not matches:
            choices = ", ".join(sorted({field.name for field in fields}))
            raise InvalidArgument(
                f"tags.register() finds no field {shown(name, 80)} to exclude. Choices are: {choices}."
            )
        # An inherited field belongs to the parent, whose table has its column.
        excluded.update((field.model._meta.label_lower, field.name) for field in matches)
    return excluded


class Registry:
    """Watches the registered models, and those that can change their objects.

    Arguments:
        changed: gets the names of changed tags, and the database connection that changed them or None.
    """

    def __init__(self, changed: Changed) -> None:
        self._changed = changed
        self._relations = Relations()
        self._models_by_tag: defaultdict[str, WeakSet[type]] = defaultdict(
            WeakSet
        )  # by the tag of each of their tables
        # Signals hold receivers weakly, so those of a migration's many short-lived classes go with their classes.
        self._receivers: WeakKeyDictionary[type, _Receivers] = WeakKeyDictionary()
        self._deletions: WeakKeyDictionary[object, Deletion] = WeakKeyDictionary()
        self._bulk_writes = BulkWriteWatcher(changed, self._relations, self._models_with_tags)

    def add(self, model: Any) -> None:
        """Register a concrete model."""
        registered_tags.update(class_names(model))
        if not is_key_value_model(model):
            # Any model may have a relation to this one, so inspect those that exist and those that are defined later.
            signals.class_prepared.connect(self._class_prepared)
            for app_models in list(model._meta.apps.all_models.values()):
                for other_model in list(app_models.values()):
                    self._class_prepared(other_model)
            self._connect_all([*class_names(model), *self._relations.follow_all()])
            self._bulk_writes.start()

    def _models_with_tags(self) -> list[Any]:
        """Return the model classes whose rows have tags."""
        return [model for model in list(self._receivers) if self._relations.has_tags(model)]

    def _class_prepared(self, sender: Any, **details: object) -> None:
        """Index a model class by its tags, connect its receivers, and record its relations. Each class is handled once.

        Receives ``class_prepared``. A relation may name a model that is not loaded yet, and is then recorded later.
        """
        if sender in self._models_by_tag.get(sender._meta.label_lower, ()) or is_key_value_model(sender):
            return
        for tag in (sender._meta.label_lower, *class_names(sender)):
            self._models_by_tag[tag].add(sender)
        self._connect(sender)
        for field in sender._meta.local_many_to_many:
            if (remote := field.remote_field).through is not None:
                through_fields = getattr(remote, "through_fields", None) or ()
                add_relation = partial(self._relations.add_many_to_many, through_fields=through_fields)
                lazy_related_operation(
                    self._on_models_loaded, sender, remote.model, remote.through, add_relation=add_relation
                )
        for field in sender._meta.local_fields:
            if field.many_to_one or field.one_to_one:
                add_relation = partial(self._relations.add_foreign_key, field=field)
                lazy_related_operation(
                    self._on_models_loaded, sender, field.remote_field.model, add_relation=add_relation
                )

    def _on_models_loaded(self, *models: Any, add_relation: Callable[..., Iterable[str]]) -> None:
        """Record a relation whose models are all loaded, and connect the receivers that it makes necessary."""
        self._connect_all(add_relation(*models))
        self._bulk_writes.forget_tables()

    def _connect_all(self, tags: Iterable[str]) -> None:
        """Connect the receivers of all model classes that have one of these tags."""
        for tag in tags:
            for model in list(self._models_by_tag[tag]):
                self._connect(model)

    def _connect(self, model: Any) -> None:
        """Connect the receivers that a model's roles need. This is called again whenever the model may have gained a role.

        Each model is connected separately, because a receiver without a sender would cost all other models their fast deletes.
        """
        is_through = self._relations.is_through(model)
        is_watched = not self._relations.watched.isdisjoint(class_names(model))
        is_moving = not self._relations.moving.isdisjoint(class_names(model))
        roles = is_through, is_registered(model), is_watched, is_moving
        if not any(roles):
            return
        receivers = self._receivers.setdefault(model, _Receivers(self._changed, self._relations, self._deletions))
        if receivers.roles == roles:
            return
        receivers.roles = roles
        self._bulk_writes.forget_tables()
        if is_through:
            signals.m2m_changed.connect(receivers.relation_changed, model)
        if model._meta.auto_created:  # it sends no other signals
            return
        if is_through:
            # A save may point the row elsewhere, so its old ends are read first.
            signals.pre_save.connect(receivers.before_save, model)
        if self._relations.has_tags(model):
            connect_first(signals.post_save, receivers.after_save, model)
        if is_watched:
            signals.pre_delete.connect(receivers.before_delete, model)
        # The new ends of moved through rows are known only after the deletion.
        if is_moving or is_registered(model):
            signals.post_delete.connect(receivers.after_delete, model)


class _Receivers:
    """The signal receivers of one model class. They must not refer to it, since the registry holds that class only weakly."""

    def __init__(self, changed: Changed, relations: Relations, deletions: WeakKeyDictionary[object, Deletion]) -> None:
        self.roles: tuple[bool, ...] = ()
        self._changed = changed
        self._relations = relations
        self._deletions = deletions

    def before_save(self, sender: Any, instance: Any, using: str, **details: object) -> None:
        if instance.pk is not None:  # the save may move the row away from an object
            instance._state.keyspace_ends = self._relations.stored_end_names(sender, "pk", [instance.pk], using)

    def after_save(self, sender: Any, instance: Any, using: str, **details: object) -> None:
        names = names_of([sender, instance]) if is_registered(sender) else set()
        if self._relations.is_through(sender):
            names.update(vars(instance._state).pop("keyspace_ends", ()), self._relations.end_names(instance, using))
        self._report(names, using)

    def before_delete(self, instance: Any, using: str, origin: object = None, **details: object) -> None:
        self._report(self._deletion(origin, using).before(instance), using)

    def after_delete(self, sender: Any, instance: Any, using: str, origin: object = None, **details: object) -> None:
        names = names_of([sender, instance]) if is_registered(sender) else set()
        self._report(names | self._deletion(origin, using).after(sender), using)

    def relation_changed(
        self, sender: Any, instance: Any, action: str, model: Any, pk_set: Any, using: str, **details: Any
    ) -> None:
        """Receive ``m2m_changed``, and report the tags of the objects on both ends of the added or removed relations.

        As in Django's signal, ``sender`` is the through model, ``instance`` is the object whose relation was changed, and
        ``model`` and ``pk_set`` give the objects at the other end.
        """
        if not any(map(is_registered, (sender, instance.__class__, model))):
            return
        if action == "pre_clear" and sender._meta.auto_created:  # the rows of other through models send signals
            # clear() sends no pk_set, so the ends are read from the rows before those are deleted.
            is_reverse = details["reverse"]
            fields = (model if is_reverse else instance)._meta.many_to_many
            field = next(field for field in fields if field.remote_field.through is sender)
            instance_field_name = field.m2m_reverse_field_name() if is_reverse else field.m2m_field_name()
            names = self._relations.stored_end_names(sender, instance_field_name, [instance], using)
        elif action in ("post_add", "post_remove") and pk_set:
            names = names_of([instance, instance.__class__])
            end_fields = self._relations.end_fields(sender)
            other_end_fields = [
                end_field
                for end_field in end_fields
                if end_field.related_model._meta.label_lower == model._meta.label_lower
            ]
            # pk_set has the values of the through model's foreign key, which need not be primary keys.
            for end_field in other_end_fields:
                names |= target_names(end_field, pk_set, using)
            if not other_end_fields:
                names |= row_names(model, pk_set)
        else:
            return
        if names and is_registered(sender):
            names.update(class_names(sender))
        self._report(names, using)

    def _deletion(self, origin: object, using: str) -> Deletion:
        """Return the ``Deletion`` that the signals of one ``delete()`` share.

        Each ``delete()`` opens an atomic block of its own, which identifies it. Packages that imitate its signals may open no
        block or give no origin, and then get a new ``Deletion`` each time.
        """
        block = transactions.innermost_block(connections[using])
        deletion = self._deletions.get(block) if block is not None else None
        if deletion is None or deletion.origin is not origin:
            deletion = Deletion(self._relations, origin, using)
            if block is not None and origin is not None:
                self._deletions[block] = deletion
        return deletion

    def _report(self, names: Collection[str], using: str) -> None:
        if names:
            self._changed(names, connections[using])
