"""Finds the objects that change without a signal of their own: the ends of a ``through`` row, and those that a deletion reaches.

Models are known by their class tags, which a migration's versions of them share.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from django.core.exceptions import ObjectDoesNotExist
from django.db import OperationalError, ProgrammingError, models, transaction

from django_keyspace._utils.rate_limited_log import RateLimitedLog
from django_keyspace.backend.tagging.names import (
    class_names,
    instance_name,
    is_registered,
    lineage,
    registered_tags,
    shares_key,
)

_KEYS_PER_QUERY: Final = 500
_QUERIES_BEFORE_BULK: Final = 10

_log = RateLimitedLog(logging.getLogger("django_keyspace.backend"))


def row_names(model: Any, pks: Collection[object]) -> set[str]:
    """Return the tags of some objects and of their class."""
    if not pks:
        return set()
    tables = [table for table in lineage(model) if shares_key(model, table)]
    names = {instance_name(table, pk) for table in tables for pk in pks}
    return names.union(class_names(model))


def target_names(field: Any, values: Collection[object], using: str) -> set[str]:
    """Return the tags of the objects that some values of a foreign key point to, and of their class."""
    if not field.target_field.primary_key:
        values = list(_select(field.related_model, field.target_field.name, values, using))
    return row_names(field.related_model, values)


def _select(
    model: Any, lookup: str, values: Iterable[object], using: str, columns: Collection[str] = ()
) -> Iterator[Any]:
    """Yield the primary keys, or else dicts of the columns, of the matching rows. A manager might hide some."""
    wanted = list(values)
    for at in range(0, len(wanted), _KEYS_PER_QUERY):
        condition = {f"{lookup}__in": wanted[at : at + _KEYS_PER_QUERY]}
        rows: Any = models.QuerySet(model, using=using).filter(**condition).order_by()
        yield from rows.values(*columns) if columns else rows.values_list("pk", flat=True)


def _tag(model: Any) -> str:
    return class_names(model)[0]


def _removes(field: Any) -> bool:
    """Return whether a row may be deleted with the one that its foreign key points to."""
    on_delete = field.remote_field.on_delete
    if on_delete is models.DO_NOTHING:  # a constraint then fails, unless the table was given an ON DELETE by hand
        return bool(getattr(field, "db_constraint", False))
    return on_delete is models.CASCADE or getattr(on_delete, "operation", None) == "CASCADE"


def _is_silent(field: Any) -> bool:
    """Return whether a row may change without a signal when the one that its foreign key points to is deleted."""
    on_delete = field.remote_field.on_delete
    if on_delete is models.DO_NOTHING:
        return _removes(field)
    return bool(field.model._meta.auto_created) or on_delete not in (models.CASCADE, models.PROTECT, models.RESTRICT)


class _ForeignKey(NamedTuple):
    source: tuple[str, ...]
    target: str
    is_silent: bool
    removes: bool


class _ManyToMany(NamedTuple):
    through: tuple[str, ...]
    ends: tuple[str, ...]
    through_fields: tuple[str, ...]


class Relations:
    """The relations between models, and which of them lead to registered ones.

    Its methods that take note of something return the tags of the models that may need further receivers.

    Attributes:
        watched: the tags of the models whose deletions can change a registered object without a signal.
        moving: those of them whose deletions can point a through row to another object.
    """

    def __init__(self) -> None:
        self.watched: set[str] = set()
        self.moving: set[str] = set()
        self._upstream: set[str] = set()  # the watched models, and those whose deletions cascade to them
        self._joins: dict[str, set[_ManyToMany]] = {}  # by through model, if they concern a registered model
        self._all: set[_ForeignKey | _ManyToMany] = set()

    def add_many_to_many(self, model: Any, related: Any, through: Any, through_fields: Iterable[str]) -> set[str]:
        """Take note of a many-to-many relation."""
        ends = (*class_names(model), *class_names(related))
        return self._add(_ManyToMany(tuple(class_names(through)), ends, tuple(through_fields)))

    def add_foreign_key(self, model: Any, target: Any, field: Any) -> set[str]:
        """Take note of a foreign key."""
        source = tuple(class_names(model))
        relation = _ForeignKey(source, _tag(target), _is_silent(field), _removes(field))
        return self._add(relation)

    def follow_all(self) -> set[str]:
        """Take note of newly registered models."""
        found: set[str] = set()
        while more := {tag for relation in list(self._all) for tag in self._follow(relation)}:
            found |= more
        return found

    def _add(self, relation: _ForeignKey | _ManyToMany) -> set[str]:
        self._all.add(relation)
        found = self._follow(relation)
        return {*found, *self.follow_all()} if found else set()

    def _follow(self, relation: _ForeignKey | _ManyToMany) -> list[str]:
        """Return the model that this relation gives a new role, if any."""
        if isinstance(relation, _ManyToMany):
            target = relation.through[0]
            if registered_tags.isdisjoint(relation.through + relation.ends) or relation in self._joins.get(target, ()):
                return []
            self._joins.setdefault(target, set()).add(relation)
            self.watched.add(target)
            self._upstream.add(target)
            return [target]
        source, target, is_silent, removes = relation
        is_through = not self._joins.keys().isdisjoint(source)
        has_tags = is_through or not registered_tags.isdisjoint(source)
        # No signal announces the source's change, so the target's deletion has to be watched in its place.
        if is_silent and (has_tags or (removes and source[0] in self.watched)):
            roles = [self.watched, self._upstream]
            if is_through and not removes:  # the through row stays, and may then point to another object
                roles.append(self.moving)
        elif removes and not self._upstream.isdisjoint(source):  # the cascade leads on to a watched model
            roles = [self._upstream]
        else:
            roles = []
        missing = [role for role in roles if target not in role]
        for role in missing:
            role.add(target)
        return [target] if missing else []

    def is_through(self, model: Any) -> bool:
        """Return whether a model's rows are many-to-many relations that concern a registered model."""
        return not self._joins.keys().isdisjoint(class_names(model))

    def has_tags(self, model: Any) -> bool:
        """Return whether a change of a model's rows invalidates anything."""
        return is_registered(model) or self.is_through(model)

    def is_upstream(self, model: Any) -> bool:
        """Return whether a deletion of a model's rows can reach a watched model."""
        return not self._upstream.isdisjoint(class_names(model))

    def end_fields(self, through: Any) -> list[Any]:
        """Return the foreign keys of a through model that point to the ends of its relation."""
        joins = [join for table in class_names(through) for join in self._joins.get(table, ())]
        joined = {end for join in joins for end in join.ends}
        named = {name for join in joins for name in join.through_fields}
        keys = [field for field in through._meta.concrete_fields if field.is_relation]
        declared = [key for key in keys if key.name in named]
        if declared:  # by through_fields
            return declared
        return [key for key in keys if _tag(key.related_model) in joined]

    def end_names(self, row: Any, using: str) -> set[str]:
        """Return the tags of the objects that an instance of a through model joins."""
        return self._end_names(type(row), [partial(getattr, row)], using)

    def stored_end_names(self, through: Any, lookup: str, values: Iterable[object], using: str) -> set[str]:
        """Return the tags of the objects that the matching rows of a through model join in the database."""
        columns = [field.attname for field in self.end_fields(through)]
        columns += [column for key in _generic_keys(through) for column in _generic_columns(key)]
        rows = _select(through, lookup, values, using, columns) if columns else ()
        return self._end_names(through, [row.__getitem__ for row in rows], using)

    def _end_names(self, through: Any, rows: Collection[Callable[[str], Any]], using: str) -> set[str]:
        fields = self.end_fields(through)
        is_wanted = any(map(is_registered, [through, *(field.related_model for field in fields)]))
        names: set[str] = set()
        wanted = list(rows) if is_wanted else []
        for key in _generic_keys(through):  # as in django-taggit, whose models share one through model
            columns = _generic_columns(key)
            for row in rows:
                type_id, pk = map(row, columns)
                with suppress(ObjectDoesNotExist):
                    model = type_id is not None and key.get_content_type(id=type_id, using=using).model_class()
                    if model and (is_wanted or is_registered(model)):
                        wanted.append(row)
                        names |= row_names(model, [pk])
        for field in fields:
            names |= target_names(field, {row(field.attname) for row in wanted} - {None}, using)
        return names


def _generic_keys(model: Any) -> list[Any]:
    return [field for field in model._meta.private_fields if hasattr(field, "ct_field") and hasattr(field, "fk_field")]


def _generic_columns(key: Any) -> tuple[str, str]:
    return key.model._meta.get_field(key.ct_field).attname, key.fk_field


class Deletion:
    """One call of ``delete()``. Django announces each object before it deletes any, so the rows can still be read.

    Arguments:
        origin: the object or queryset whose ``delete()`` was called.
    """

    def __init__(self, relations: Relations, origin: Any, using: str) -> None:
        self.origin = origin
        self._relations = relations
        self._using = using
        self._seen: defaultdict[str, set[object]] = defaultdict(set)
        self._moved: defaultdict[str, list[tuple[Any, list[object]]]] = defaultdict(list)
        self._queries = 0
        self._is_bulk = False

    def before(self, instance: Any) -> set[str]:
        """Return the tags of the other objects that change with an object's deletion."""
        names: set[str] = set()
        model = type(instance)
        if instance.pk in self._seen[_tag(model)]:
            return names
        if self._queries >= _QUERIES_BEFORE_BULK and not self._is_bulk:
            # Fast path: saves the queries for each object of a large deletion.
            self._is_bulk = True
            self._seen.clear()  # their cascades were not followed
            if isinstance(self.origin, models.Model):
                names |= self._follow(type(self.origin), [self.origin.pk], is_origin=True)
            elif isinstance(self.origin, models.QuerySet):
                rows = self.origin.using(self._using).order_by().values_list("pk", flat=True)
                rows.query.select_for_update = False  # as in delete(): not every query can lock its rows
                names |= self._follow(self.origin.model, rows, is_origin=True)
        if self._relations.is_through(model) and instance.pk not in self._seen[_tag(model)]:
            self._queries += 1
            if instance is self.origin:  # the others were loaded just now
                names |= self._relations.stored_end_names(model, "pk", [instance.pk], self._using)
            else:
                names |= self._relations.end_names(instance, self._using)
        return names | self._follow(model, [instance.pk])

    def after(self, model: Any) -> set[str]:
        """Return the tags of the objects to which ``SET`` or ``SET_DEFAULT`` has moved the relations of deleted objects."""
        moved = self._moved.pop(_tag(model), ())
        return {
            name for through, pks in moved for name in self._relations.stored_end_names(through, "pk", pks, self._using)
        }

    def _follow(self, first: Any, first_pks: Iterable[object], *, is_origin: bool = False) -> set[str]:
        names: set[str] = set()
        waiting = [(first._meta.concrete_model, first_pks)]
        while waiting:
            model, found = waiting.pop()
            pks = set(found) - self._seen[_tag(model)]
            if not pks:
                continue
            self._seen[_tag(model)] |= pks
            if self._is_bulk and model._meta.pk in model._meta.parents.values():
                waiting.append((model._meta.pk.related_model._meta.concrete_model, pks))
            is_loaded = found is first_pks and not is_origin
            if self._is_bulk and not is_loaded and self._relations.is_through(model):
                names |= self._relations.stored_end_names(model, "pk", pks, self._using)
            for field in self._foreign_keys_to(model):
                self._queries += 1
                source = field.model
                if source._meta.auto_created and not is_registered(source):
                    names |= self._relations.stored_end_names(source, f"{field.name}__pk", pks, self._using)
                    continue
                reached = self._referring(field, pks)
                if _is_silent(field) and is_registered(source):
                    names |= row_names(source, reached)
                if _is_silent(field) and self._relations.is_through(source):
                    names |= self._relations.stored_end_names(source, "pk", reached, self._using)
                    self._moved[_tag(model)].append((source, [] if _removes(field) else reached))
                if _removes(field):
                    waiting.append((source, reached))
        return names

    def _foreign_keys_to(self, model: Any) -> Iterator[Any]:
        """Yield the foreign keys that point to a model, and through which its deletion can change objects with tags."""
        for relation in model._meta.get_fields(include_parents=False, include_hidden=True):
            is_reverse = relation.auto_created and not relation.concrete
            if not is_reverse or not (relation.one_to_many or relation.one_to_one):
                continue
            field = relation.field
            is_silent = _is_silent(field)
            # Django announces each row of an ordinary cascade, so only a bulk deletion follows that ahead of time.
            is_followed = _removes(field) and (is_silent or self._is_bulk)
            leads_on = is_followed and self._relations.is_upstream(field.model)
            if leads_on or (is_silent and self._relations.has_tags(field.model)):
                yield field

    def _referring(self, field: Any, pks: Iterable[object]) -> list[object]:
        """Return the keys of the rows whose foreign key points to some objects."""
        rows = _select(field.model, f"{field.name}__pk", pks, self._using)
        on_delete = field.remote_field.on_delete
        if on_delete is not models.DO_NOTHING and not hasattr(on_delete, "operation"):
            return list(rows)
        try:  # Django reads no rows that it leaves to the database, so their table or column may be missing
            with transaction.atomic(self._using):
                return list(rows)
        except (OperationalError, ProgrammingError) as error:
            label = f"{field.model._meta.label}.{field.name}"
            _log.log(logging.WARNING, (label,), f"A deletion invalidates no objects through {label}: {error}")
            return []
