"""Finds the objects that change without a signal of their own, so that their tags can be invalidated.

These are the *ends* of a ``through`` row, which are the objects that it joins, and the objects that a deletion reaches
through foreign keys. A change is *silent* if Django sends no signal for it, as with ``on_delete=SET_NULL``.

A model is *registered* if it was passed to ``tags.register()``. Models are identified by their class tags, such as
``"shop.product"``, which a migration's versions of them share.
"""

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
    all_values = list(values)
    for start in range(0, len(all_values), _KEYS_PER_QUERY):
        condition = {f"{lookup}__in": all_values[start : start + _KEYS_PER_QUERY]}
        rows: Any = models.QuerySet(model, using=using).filter(**condition).order_by()
        yield from rows.values(*columns) if columns else rows.values_list("pk", flat=True)


def _class_tag(model: Any) -> str:
    return class_names(model)[0]


def _cascades_deletion(field: Any) -> bool:
    """Return whether a row may be deleted with the one that its foreign key points to."""
    on_delete = field.remote_field.on_delete
    if on_delete is models.DO_NOTHING:  # a constraint then fails, unless the table was given an ON DELETE by hand
        return bool(getattr(field, "db_constraint", False))
    return on_delete is models.CASCADE or getattr(on_delete, "operation", None) == "CASCADE"


def _changes_without_signal(field: Any) -> bool:
    """Return whether a row may change without a signal when the one that its foreign key points to is deleted."""
    on_delete = field.remote_field.on_delete
    if on_delete is models.DO_NOTHING:
        return _cascades_deletion(field)
    return bool(field.model._meta.auto_created) or on_delete not in (models.CASCADE, models.PROTECT, models.RESTRICT)


class _ForeignKey(NamedTuple):
    """A foreign key.

    Attributes:
        source: the class tags of the model that has the field.
        target: the class tag of the model that it points to.
        is_silent: deleting the target may change the source's row without a signal.
        removes: deleting the target may delete the source's row.
    """

    source: tuple[str, ...]
    target: str
    is_silent: bool
    removes: bool


class _ManyToMany(NamedTuple):
    """A many-to-many relation: the class tags of its through model and of both ends, and its ``through_fields``, if any."""

    through: tuple[str, ...]
    ends: tuple[str, ...]
    through_fields: tuple[str, ...]


class Relations:
    """The relations between models, and which of them lead to registered ones.

    A model can have three *roles*: watched, moving and upstream. It is *upstream* if it is watched, or if its deletions
    cascade to a watched model. The methods that add relations or follow them return the tags of the models that have gained a
    role, since those may need further signal receivers.

    Attributes:
        watched: the tags of the models whose deletions can change a registered object without a signal.
        moving: those of them whose deletions can point a through row to another object.
    """

    def __init__(self) -> None:
        self.watched: set[str] = set()
        self.moving: set[str] = set()
        self._upstream: set[str] = set()  # the watched models, and those whose deletions cascade to them
        self._joins: dict[str, set[_ManyToMany]] = {}  # by through model, if they concern a registered model
        self._relations: set[_ForeignKey | _ManyToMany] = set()

    def add_many_to_many(self, model: Any, related: Any, through: Any, through_fields: Iterable[str]) -> set[str]:
        """Take note of a many-to-many relation."""
        ends = (*class_names(model), *class_names(related))
        return self._add(_ManyToMany(tuple(class_names(through)), ends, tuple(through_fields)))

    def add_foreign_key(self, model: Any, target: Any, field: Any) -> set[str]:
        """Take note of a foreign key."""
        source = tuple(class_names(model))
        relation = _ForeignKey(source, _class_tag(target), _changes_without_signal(field), _cascades_deletion(field))
        return self._add(relation)

    def follow_all(self) -> set[str]:
        """Assign roles until no relation adds another. One new role or registered model can lead to further roles."""
        changed_tags: set[str] = set()
        while new_tags := {tag for relation in list(self._relations) for tag in self._follow(relation)}:
            changed_tags |= new_tags
        return changed_tags

    def _add(self, relation: _ForeignKey | _ManyToMany) -> set[str]:
        self._relations.add(relation)
        changed_tags = self._follow(relation)
        return {*changed_tags, *self.follow_all()} if changed_tags else set()

    def _follow(self, relation: _ForeignKey | _ManyToMany) -> list[str]:
        """Give a relation's target the roles that follow from it. Returns ``[its tag]`` if it has gained one, otherwise ``[]``.

        The target of a many-to-many relation is its through model. Each role is the set of the tags that have it.
        """
        if isinstance(relation, _ManyToMany):
            target = relation.through[0]
            # Skip a relation that concerns no registered model, or that was followed before.
            if registered_tags.isdisjoint(relation.through + relation.ends) or relation in self._joins.get(target, ()):
                return []
            self._joins.setdefault(target, set()).add(relation)
            # Deleting a through row changes its ends, which get no signal of their own.
            self.watched.add(target)
            self._upstream.add(target)
            return [target]
        # source has the class tags of the model with the foreign key, its own first. Deleting the target may change the source's
        # row without a signal (is_silent), or delete it (removes).
        source, target, is_silent, removes = relation
        # _joins has the through models whose relations concern a registered model.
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
        new_roles = [role for role in roles if target not in role]
        for role in new_roles:
            role.add(target)
        return [target] if new_roles else []

    def is_through(self, model: Any) -> bool:
        """Return whether a model's rows are many-to-many relations that concern a registered model."""
        return not self._joins.keys().isdisjoint(class_names(model))

    def has_tags(self, model: Any) -> bool:
        """Return whether a change of a model's rows invalidates anything."""
        return is_registered(model) or self.is_through(model)

    def is_upstream(self, model: Any) -> bool:
        """Return whether a deletion of a model's rows can reach a watched model."""
        return not self._upstream.isdisjoint(class_names(model))

    def end_tags(self, through: Any) -> set[str]:
        """Return the class tags of the models that a through model joins. Any other model has none."""
        relations = [relation for table in class_names(through) for relation in self._joins.get(table, ())]
        return {end for relation in relations for end in relation.ends}

    def end_fields(self, through: Any) -> list[Any]:
        """Return the foreign keys of a through model that point to the ends of its relation."""
        relations = [relation for table in class_names(through) for relation in self._joins.get(table, ())]
        end_tags = self.end_tags(through)
        declared_names = {name for relation in relations for name in relation.through_fields}
        foreign_keys = [field for field in through._meta.concrete_fields if field.is_relation]
        declared = [foreign_key for foreign_key in foreign_keys if foreign_key.name in declared_names]
        if declared:  # by through_fields
            return declared
        return [foreign_key for foreign_key in foreign_keys if _class_tag(foreign_key.related_model) in end_tags]

    def end_names(self, row: Any, using: str) -> set[str]:
        """Return the tags of the objects that an instance of a through model joins."""
        return self._end_names(type(row), [partial(getattr, row)], using)

    def stored_end_names(self, through: Any, lookup: str, values: Iterable[object], using: str) -> set[str]:
        """Return the tags of the objects that the matching rows of a through model join in the database."""
        columns = [field.attname for field in self.end_fields(through)]
        columns += [column for key in _generic_foreign_keys(through) for column in _generic_columns(key)]
        rows = _select(through, lookup, values, using, columns) if columns else ()
        return self._end_names(through, [row.__getitem__ for row in rows], using)

    def _end_names(self, through: Any, rows: Collection[Callable[[str], Any]], using: str) -> set[str]:
        """Return the tags of the objects that some rows of a through model join, for the rows that concern a registered model.

        Each row is given as a function that returns the value of a column. If neither the through model nor the model of an
        ordinary end is registered, a row matters only if its generic foreign key points to a registered model.
        """
        fields = self.end_fields(through)
        all_rows_matter = any(map(is_registered, [through, *(field.related_model for field in fields)]))
        names: set[str] = set()
        relevant_rows = list(rows) if all_rows_matter else []
        for generic_key in _generic_foreign_keys(through):  # as in django-taggit, whose models share one through model
            columns = _generic_columns(generic_key)
            for get_column in rows:
                content_type_id, pk = map(get_column, columns)
                # The row's content type may no longer exist.
                with suppress(ObjectDoesNotExist):
                    model = (
                        content_type_id is not None
                        and generic_key.get_content_type(id=content_type_id, using=using).model_class()
                    )
                    if model and (all_rows_matter or is_registered(model)):
                        relevant_rows.append(get_column)
                        names |= row_names(model, [pk])
        for field in fields:
            names |= target_names(field, {get_column(field.attname) for get_column in relevant_rows} - {None}, using)
        return names


def _generic_foreign_keys(model: Any) -> list[Any]:
    return [field for field in model._meta.private_fields if hasattr(field, "ct_field") and hasattr(field, "fk_field")]


def _generic_columns(key: Any) -> tuple[str, str]:
    return key.model._meta.get_field(key.ct_field).attname, key.fk_field


class Deletion:
    """One call of ``delete()``. Django announces each object before it deletes any, so the rows can still be read.

    At first, each announced object is looked up separately. After ``_QUERIES_BEFORE_BULK`` queries, the deletion switches to
    *bulk mode*: it follows the whole cascade from the origin at once, and skips the objects that this has covered.

    Arguments:
        origin: the object or queryset whose ``delete()`` was called.
    """

    def __init__(self, relations: Relations, origin: Any, using: str) -> None:
        self.origin = origin
        self._relations = relations
        self._using = using
        self._seen_pks: defaultdict[str, set[object]] = defaultdict(set)
        self._moved_rows: defaultdict[str, list[tuple[Any, list[object]]]] = defaultdict(list)
        self._query_count = 0
        self._is_bulk = False

    def before(self, instance: Any) -> set[str]:
        """Return the tags of the other objects that change with an object's deletion. Called for each ``pre_delete`` signal."""
        names: set[str] = set()
        model = type(instance)
        if instance.pk in self._seen_pks[_class_tag(model)]:
            return names
        if self._query_count >= _QUERIES_BEFORE_BULK and not self._is_bulk:
            # Fast path: saves the queries for each object of a large deletion.
            self._is_bulk = True
            # The objects that were seen so far have to be visited again, since their cascades were not followed.
            self._seen_pks.clear()
            if isinstance(self.origin, models.Model):
                names |= self._follow(type(self.origin), [self.origin.pk], is_origin=True)
            elif isinstance(self.origin, models.QuerySet):
                origin_pks = self.origin.using(self._using).order_by().values_list("pk", flat=True)
                origin_pks.query.select_for_update = False  # as in delete(): not every query can lock its rows
                names |= self._follow(self.origin.model, origin_pks, is_origin=True)
        # Deleting a through row changes its ends. The switch to bulk mode may just have covered this row.
        if self._relations.is_through(model) and instance.pk not in self._seen_pks[_class_tag(model)]:
            self._query_count += 1
            # The caller's object may be outdated, so its row is read again. Django has loaded the others just now.
            if instance is self.origin:
                names |= self._relations.stored_end_names(model, "pk", [instance.pk], self._using)
            else:
                names |= self._relations.end_names(instance, self._using)
        return names | self._follow(model, [instance.pk])

    def after(self, model: Any) -> set[str]:
        """Return the tags of the objects to which ``SET`` or ``SET_DEFAULT`` has moved the relations of deleted objects."""
        moved = self._moved_rows.pop(_class_tag(model), ())
        return {
            name for through, pks in moved for name in self._relations.stored_end_names(through, "pk", pks, self._using)
        }

    def _follow(self, start_model: Any, start_pks: Iterable[object], *, is_origin: bool = False) -> set[str]:
        """Return the tags of the objects that change silently when some objects are deleted, and mark these as seen.

        Follows the foreign keys that point to the deleted objects, and continues with the rows that are deleted along with them.

        Arguments:
            is_origin: the objects are those of ``origin``, rather than one that :meth:`before` was called for.
        """
        names: set[str] = set()
        to_visit = [(start_model._meta.concrete_model, start_pks)]
        while to_visit:
            model, candidate_pks = to_visit.pop()
            pks = set(candidate_pks) - self._seen_pks[_class_tag(model)]
            if not pks:
                continue
            self._seen_pks[_class_tag(model)] |= pks
            # With multi-table inheritance, the parent's row is deleted too, and has the same primary key.
            if self._is_bulk and model._meta.pk in model._meta.parents.values():
                to_visit.append((model._meta.pk.related_model._meta.concrete_model, pks))
            # In bulk mode, before() skips the rows that are marked as seen here, so the ends of through rows are looked up now.
            # The exception is the row that before() was called for, whose ends it has found itself.
            is_announced_object = candidate_pks is start_pks and not is_origin
            if self._is_bulk and not is_announced_object and self._relations.is_through(model):
                names |= self._relations.stored_end_names(model, "pk", pks, self._using)
            for field in self._foreign_keys_to(model):
                self._query_count += 1
                referring_model = field.model
                # Only the ends of an automatic through row have tags, and one query finds them.
                if referring_model._meta.auto_created and not is_registered(referring_model):
                    names |= self._relations.stored_end_names(referring_model, f"{field.name}__pk", pks, self._using)
                    continue
                referring_pks = self._referring_pks(field, pks)
                if _changes_without_signal(field) and is_registered(referring_model):
                    names |= row_names(referring_model, referring_pks)
                if _changes_without_signal(field) and self._relations.is_through(referring_model):
                    names |= self._relations.stored_end_names(referring_model, "pk", referring_pks, self._using)
                    # Rows that stay may point to another object afterwards, which after() looks up.
                    self._moved_rows[_class_tag(model)].append(
                        (referring_model, [] if _cascades_deletion(field) else referring_pks)
                    )
                if _cascades_deletion(field):
                    to_visit.append((referring_model, referring_pks))
        return names

    def _foreign_keys_to(self, model: Any) -> Iterator[Any]:
        """Yield the foreign keys that point to a model, and through which its deletion can change objects with tags."""
        for relation in model._meta.get_fields(include_parents=False, include_hidden=True):
            is_reverse = relation.auto_created and not relation.concrete
            if not is_reverse or not (relation.one_to_many or relation.one_to_one):
                continue
            field = relation.field
            is_silent = _changes_without_signal(field)
            # Django announces each row of an ordinary cascade, so only a bulk deletion follows that ahead of time.
            is_followed = _cascades_deletion(field) and (is_silent or self._is_bulk)
            leads_to_watched_model = is_followed and self._relations.is_upstream(field.model)
            if leads_to_watched_model or (is_silent and self._relations.has_tags(field.model)):
                yield field

    def _referring_pks(self, field: Any, pks: Iterable[object]) -> list[object]:
        """Return the primary keys of the rows whose foreign key ``field`` points to one of these objects."""
        rows = _select(field.model, f"{field.name}__pk", pks, self._using)
        on_delete = field.remote_field.on_delete
        # An on_delete with an "operation", such as DB_CASCADE, is carried out by the database.
        if on_delete is not models.DO_NOTHING and not hasattr(on_delete, "operation"):
            return list(rows)
        try:  # Django reads no rows that it leaves to the database, so their table or column may be missing
            with transaction.atomic(self._using):
                return list(rows)
        except (OperationalError, ProgrammingError) as error:
            label = f"{field.model._meta.label}.{field.name}"
            _log.log(logging.WARNING, (label,), f"A deletion invalidates no objects through {label}: {error}")
            return []
