"""Invalidates registered models after the writes that send no signal: ``update()``, bulk writes and raw SQL.

SQL does not say which rows it changes. So a value that depends on an object also has its model's *bulk tag*, such as
``"shop.product:*"``, which stands for any of them. The statements of ``save()`` and ``delete()`` must spare that tag, and only
the call stack tells them from others. In doubt, a statement counts as a bulk write, which merely discards more values.
"""

import re
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from types import FrameType
from typing import Any, Final

from django.db.models.expressions import Col
from django.db.models.lookups import Exact, In
from django.db.models.sql import UpdateQuery

from django_keyspace.backend.tagging.changed_rows import Relations, row_names
from django_keyspace.backend.tagging.names import bulk_name, class_names, is_registered, lineage
from django_keyspace.backend.tagging.statements import Changed, StatementWatcher, cached_scan
from django_keyspace.backend.tagging.tables import Access, Scanner, Table, excluded_fields, plain_name

_ORM: Final = "django.db.models."
_COMPILER: Final = "django.db.models.sql.compiler"
_RELATION_METHODS: Final = tuple(f".ManyRelatedManager.{name}" for name in ("_add_items", "_remove_items", "clear"))
"""These send ``m2m_changed``."""
_INSERT: Final = re.compile(r"\s*insert\b", re.IGNORECASE)
_OVERWRITES: Final = re.compile(r"\b(?:update|replace)\b|;", re.IGNORECASE)
_NAMED_OBJECTS_MAX: Final = 500
"""An update of more objects invalidates the bulk tag instead, which is one small write."""


class BulkWriteWatcher(StatementWatcher):
    """Finds the statements that change registered objects without a signal.

    Arguments:
        models: returns the model classes whose rows have tags: registered models, and their ``through`` models.
    """

    def __init__(self, changed: Changed, relations: Relations, models: Callable[[], Iterable[Any]]) -> None:
        super().__init__(changed)
        self._relations = relations
        self._models = models
        self._scan: Callable[[str], Access] | None = None
        self._excluded_count = 0

    def start(self) -> None:
        """Watch all connections."""
        self._watch_connections()

    def forget_tables(self) -> None:
        """Look at the models again before the next statement."""
        self._scan = None

    def _inspect(self, sql: str, connection: Any) -> Collection[str]:
        scan = self._scan
        if scan is None or self._excluded_count != len(excluded_fields):
            scan = self._build_scan()
        names = scan(sql).writes
        if not names:
            return ()
        frames = list(_orm_frames())
        query = getattr(frames[0].f_locals.get("self"), "query", None) if frames else None
        if query is None:
            return names
        # Other models may have the same table. Neither the signals nor the keys of the query's model name their objects.
        other_names = names - self._names_of_rows(query.model)
        if other_names == names:
            return names
        if _sends_signals(frames):
            return other_names
        # A row of a through model changes the objects that it joins, and the statement does not name those.
        if not self._relations.is_through(query.model):
            if _INSERT.match(sql) and not _OVERWRITES.search(sql):
                return other_names.union(class_names(query.model))
            if (pks := _updated_pks(query)) is not None:
                return other_names | row_names(query.model, pks)
        return names

    def _names_of_rows(self, model: Any) -> frozenset[str]:
        """Return the class tags and bulk tags that a write of unknown rows of a model invalidates."""
        class_tags = self._relations.end_tags(model) | set(class_names(model) if is_registered(model) else ())
        return frozenset({*class_tags, *map(bulk_name, class_tags)})

    def _build_scan(self) -> Callable[[str], Access]:
        self._excluded_count = len(excluded_fields)
        tables: dict[str, Table] = {}
        for model in self._models():
            concrete_model = lineage(model)[0]
            meta = concrete_model._meta
            names = self._names_of_rows(model)
            columns = frozenset(
                plain_name(field.column)
                for field in meta.local_concrete_fields
                if (meta.label_lower, field.name) in excluded_fields
            )
            # Several models may share a table.
            table_name = plain_name(meta.db_table)
            other_names = tables[table_name].tags if table_name in tables else frozenset()
            tables[table_name] = Table(names | other_names, columns)
        self._scan = scan = cached_scan(Scanner(tables))
        return scan


def _orm_frames() -> Iterator[FrameType]:
    """Yield the frames of the ORM's call that has compiled the running statement, innermost first. Raw SQL has none."""
    frame: FrameType | None = sys._getframe()
    # The cursor and the wrappers of other tools come first.
    while frame is not None and not _module_of(frame).startswith(_ORM):
        frame = frame.f_back
    if frame is None or _module_of(frame) != _COMPILER:
        return
    # Any other code ends the call. A receiver may call update() in the middle of a save(), for example.
    while frame is not None and _module_of(frame).startswith(_ORM):
        yield frame
        frame = frame.f_back


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _sends_signals(frames: Iterable[FrameType]) -> bool:
    """Return whether the ORM's call announces its changes, so that the registry's receivers invalidate them."""
    for frame in frames:
        name = frame.f_code.co_qualname
        if name.endswith(_RELATION_METHODS):
            return True
        # An automatic through model sends no signals of its own.
        if name == "Model._save_table":
            return not frame.f_locals["self"]._meta.auto_created
        if name == "Collector.delete":
            origin = frame.f_locals["self"].origin
            meta = getattr(origin, "_meta", None) or getattr(getattr(origin, "model", None), "_meta", None)
            if meta is not None and not meta.auto_created:
                return True
    return False


def _updated_pks(query: Any) -> list[object] | None:
    """Return the primary keys that an UPDATE is restricted to, as by ``filter(pk=7)``, or None if it names none or many."""
    is_update = isinstance(query, UpdateQuery)
    if not is_update or query.where.negated or query.where.connector != "AND":
        return None
    for condition in query.where.children:
        if not isinstance(condition, Exact | In) or not isinstance(condition.lhs, Col):
            continue
        # A join may lead to another row of the same table.
        if condition.lhs.target is not query.model._meta.pk or condition.lhs.alias != query.base_table:
            continue
        if condition.rhs_is_direct_value():
            pks = list(condition.rhs) if isinstance(condition, In) else [condition.rhs]
            # Text may match a key that is spelled differently, since a collation can ignore case, accents and spaces.
            is_exact = not any(hasattr(pk, "as_sql") or isinstance(pk, str) for pk in pks)
            if is_exact and len(pks) <= _NAMED_OBJECTS_MAX:
                return pks
    return None
