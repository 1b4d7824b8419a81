"""Answers a query: turns records into objects, rows, groups and aggregates."""

from __future__ import annotations

import functools
from collections import namedtuple
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from django_keyspace.kv.aggregates import Count, Max, Min, Reduction, Totals, loose_fields, reductions_of
from django_keyspace.kv.errors import QueryError
from django_keyspace.kv.queries.batches import Batch
from django_keyspace.kv.queries.cursor import Cursor
from django_keyspace.kv.queries.groups import Runs
from django_keyspace.kv.queries.limits import check_size, resolved, too_deep
from django_keyspace.kv.queries.lookups import Condition, joined
from django_keyspace.kv.queries.periods import with_date_ranges
from django_keyspace.kv.queries.query import Query
from django_keyspace.kv.queries.scan_warning import warn_of_scan
from django_keyspace.kv.queries.terms import Column, Constant, Order, Row, Sort, Term, fields_of, identity
from django_keyspace.kv.records import Found
from django_keyspace.operations.steps import Steps

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage

Rows = list[tuple[Row, Found]]
"""Rows, each with the record that it was read from; for a group, with its first record, if any was read."""


def _bound(terms: Iterable[Term]) -> Steps[list[Term]]:
    found = []
    try:
        for term in terms:
            found.append((yield from term.bound()))
    except RecursionError:  # subqueries in subqueries
        raise too_deep() from None
    return found


class Results:
    """One run of a query. :meth:`start` makes it.

    Attributes:
        where: the query's condition, bound.
    """

    def __init__(self, storage: Storage, query: Query, where: Term, order: Order, selected: list[Term]) -> None:
        self._storage, self._query, self.where, self._order, self._selected = storage, query, where, order, selected
        self._is_done = False
        if query.merges_rows:
            self.cursor = Cursor(storage, where)
        else:
            self.cursor = Cursor(storage, where, order, query.low, query.high)

    @classmethod
    def start(cls, storage: Storage, query: Query) -> Steps[Results]:
        """Run a query's subqueries, and get ready to read."""
        order, shown = query.order(), [term for _, term in query.selected()]
        # A term that is both selected and ordered by stays one object, so that grouping computes it once.
        terms = list(dict.fromkeys([*(sort.term for sort in order), *shown]))
        bound = dict(zip(terms, (yield from _bound(terms)), strict=True))
        order, selected = tuple(sort._replace(term=bound[sort.term]) for sort in order), [bound[term] for term in shown]
        check_size(query.where)  # & and | combine query sets without the resolver
        (where,) = yield from _bound([query.where])
        return cls(storage, query, with_date_ranges(storage.meta, where), order, selected)

    def next_page(self) -> Steps[list[Any] | None]:
        """Return the next results, which may be none; None at the end."""
        if not self._selected and not self._query.merges_rows:
            page, deferred = (yield from self.cursor.next_page()), self._query.deferred_fields()
            return None if page is None else [self._storage.instance(record, deferred) for _, record in page]
        rows = yield from self._next_rows(self._selected)
        return None if rows is None else self._shaped(rows)

    def next_chunk(self, size: float) -> Steps[list[Any]]:
        """Return at least ``size`` results, or all that remain."""
        found: list[Any] = []
        while len(found) < size and (page := (yield from self.next_page())) is not None:
            found += page
        return found

    def _shaped(self, rows: Rows) -> list[Any]:
        query = self._query
        names = tuple(name for name, _ in query.selected())
        outputs = [query.resolver.output(term).evaluate for term in self._selected]
        if query.shape == "flat":
            return [outputs[0](row) for row, _ in rows]
        tuples = [tuple([output(row) for output in outputs]) for row, _ in rows]
        if query.shape == "dict":
            return [dict(zip(names, values, strict=True)) for values in tuples]
        if query.shape != "object":
            return tuples if query.shape == "tuple" else [named_row(names, values) for values in tuples]
        deferred = query.deferred_fields()
        objs = [self._storage.instance(record, deferred) for _, (_, record) in rows]
        for obj, values in zip(objs, tuples, strict=True):
            for name, value in zip(names, values, strict=True):
                setattr(obj, name, value)
        return objs

    def _read(self, terms: Sequence[Term]) -> Steps[Rows | None]:
        page, read = (yield from self.cursor.next_page()), self._storage.row_reader(terms)
        return None if page is None else [(read(self._storage.current_data(found[1])), found) for found in page]

    def _next_rows(self, terms: Sequence[Term]) -> Steps[Rows | None]:
        """Return the next rows of the result, with what some terms need."""
        query = self._query
        if not query.merges_rows:
            return (yield from self._read(terms))
        if self._is_done:
            return None
        self._is_done = True
        # As in SQL, what a query is ordered by takes part in grouping and in distinct(). A random order does not.
        visible = self._selected + [sort.term for sort in self._order if fields_of([sort.term])]
        keys = yield from _bound(query.group_by or ())
        for term in visible:
            keys += map(query.resolver.reference, loose_fields(term)) if reductions_of([term]) else [term]
        having = yield from query.having.bound()
        rows = yield from self._groups(keys, [*terms, *visible, *(sort.term for sort in self._order), having])
        rows = [each for each in rows if having.evaluate(each[0])]
        order = self._order if query.group_by is None else (*self._order, *map(Sort, keys))
        rows.sort(key=lambda each: [sort.key(each[0]) for sort in order])
        if query.distinct and query.group_by is not None and query.columns is not None:
            rows = list({identity([term.evaluate(each[0]) for term in visible]): each for each in rows}.values())
        return rows[query.low : query.high]

    def _groups(self, keys: list[Term], terms: list[Term]) -> Steps[Rows]:
        reductions = reductions_of(terms)
        groups: dict[Hashable, tuple[Row, Found, Totals]] = {}
        names, read = fields_of(reductions), self._storage.row_reader(keys + terms)
        keys = list(dict.fromkeys(keys))
        only_counts = bool(reductions) and all(isinstance(each.aggregate, Count) for each in reductions)
        runs = (yield from Runs.of(self._storage, self.where, keys)) if only_counts or not reductions else None
        if runs and runs.has_values_of(fields_of(keys)) and (counted := self._counted_terms(keys, terms)) is not None:
            if (rows := (yield from runs.rows(only_counts))) is not None:
                return _counted_groups(rows, keys, counted)
            runs = None

        def add(page: list[Found]) -> None:
            batch = Batch.of(self._storage, page)
            labels = list(zip(*(_identities(term.evaluate_many(batch)) for term in keys), strict=True))
            labels = labels or [()] * len(page)
            firsts = dict(zip(reversed(labels), reversed(page), strict=True))
            for label in dict.fromkeys(labels):
                if label not in groups:
                    found = firsts[label]
                    groups[label] = read(self._storage.current_data(found[1])), found, Totals(reductions)
            if reductions:
                for label, row in zip(labels, batch.rows(names), strict=True):
                    groups[label][2].add(row)

        loaded = 0
        if runs and not reductions and (page := (yield from runs.representatives(self.where))) is not None:
            add(page)
        else:
            while (page := (yield from self.cursor.next_page())) is not None:
                add(page)
                loaded += len(page)
        is_large = only_counts and 0 < self._storage.alias_state.config.scan_warning_keys < loaded
        if is_large and self._indexed() & {*fields_of(keys)} and not (plan := (yield from self.cursor.plan())).is_scan:
            warn_of_scan(self._storage, f"{plan}; group by {', '.join(fields_of(keys))}", [])
        return [(row | totals.results(), found) for row, found, totals in groups.values()]

    def _counted_terms(self, keys: list[Term], terms: list[Term]) -> dict[Hashable, Term] | None:
        """Return what each aggregate counts; None if some term needs more than the values and the size of its group."""
        columns = {term.name for term in keys if isinstance(term, Column)}
        counted: dict[Hashable, Term] = {}
        for each in reductions_of(terms):
            (value,) = each.children
            is_grouped = isinstance(value, Column) and value.name in columns and not each.aggregate.distinct
            if not is_grouped and not self._counts_objects(each):
                return None
            counted[each.slot] = value if is_grouped else Constant(1)
        names = {name for term in terms for name in loose_fields(term)}
        return counted if self._query.columns is not None and names <= {*fields_of(keys)} else None

    def count(self) -> Steps[int]:
        """Return the number of results."""
        if self._query.merges_rows:
            return len((yield from self._next_rows([])) or ())
        return (yield from Cursor(self._storage, self.where, (), self._query.low, self._query.high).count())

    def aggregate(self, expressions: Mapping[str, object]) -> Steps[dict[str, Any]]:
        """Compute aggregates over all results."""
        resolver = self._query.resolver
        terms = yield from _bound(resolved(resolver.term, each) for each in expressions.values())
        annotated = {each.slot for each in reductions_of(self._query.annotations.values())}
        for expression, term in zip(expressions.values(), terms, strict=True):
            slots = {each.slot for each in reductions_of([term])}
            if not slots or slots & annotated or loose_fields(term):
                raise QueryError(f"aggregate() takes Count, Min, Max, Sum and Avg, not {expression!r:.80}.")
        reductions, row = reductions_of(terms), Row()
        if all(map(self._needs_no_scan, reductions)):
            for each in reductions:
                row[each.slot] = yield from (self.count() if isinstance(each.aggregate, Count) else self._extreme(each))
        elif not self._query.merges_rows:
            totals = Totals(reductions)
            while (found := (yield from self.cursor.next_page())) is not None:
                totals.add_many(Batch.of(self._storage, found))
            row = totals.results()
        else:
            totals = Totals(reductions)
            for values, _ in (yield from self._next_rows([each.children[0] for each in reductions])) or ():
                totals.add(values)
            row = totals.results()
        return {name: resolver.output(term).evaluate(row) for name, term in zip(expressions, terms, strict=True)}

    def _needs_no_scan(self, reduction: Reduction) -> bool:
        (value,) = reduction.children
        if self._query.merges_rows or self._query.is_sliced:
            return False
        if type(reduction.aggregate) in (Min, Max):
            return isinstance(value, Column) and value.name in self._indexed()
        return self._counts_objects(reduction)

    def _counts_objects(self, reduction: Reduction) -> bool:
        (value,) = reduction.children
        if not isinstance(reduction.aggregate, Count) or reduction.aggregate.distinct:
            return False
        is_constant = isinstance(value, Constant) and value.value is not None
        return is_constant or (isinstance(value, Column) and value.name in self._storage.meta.key_names)

    def _indexed(self) -> set[str]:
        meta = self._storage.meta
        return {*meta.key_names, *(name for index in meta.indexes.values() for name in index.field_names)}

    def _extreme(self, reduction: Reduction) -> Steps[object]:
        storage, (column,) = self._storage, reduction.children
        where = joined(self.where, Condition(str(column), "isnull", False))
        found = yield from Cursor(storage, where, (Sort(column, isinstance(reduction.aggregate, Max)),), 0, 1).all()
        if not found:
            return reduction.aggregate.default
        _, record = found[0]
        return storage.evaluator(column)(storage.current_data(record))


def _counted_groups(runs: list[tuple[Row, int]], keys: list[Term], counted: dict[Hashable, Term]) -> Rows:
    groups: dict[Hashable, Row] = {}
    for row, number in runs:
        group = groups.setdefault(identity([term.evaluate(row) for term in keys]), row)
        for slot, value in counted.items():
            group[slot] = group.get(slot, 0) + (0 if value.evaluate(row) is None else number)
    return [(row, (b"", b"")) for row in groups.values()]


def _identities(values: list[Any]) -> Iterable[Hashable]:
    is_hashable = not any(issubclass(kind, dict | list | tuple | bool) for kind in set(map(type, values)))
    return values if is_hashable else map(identity, values)


@functools.lru_cache
def _row_class(names: tuple[str, ...]) -> Any:
    base = namedtuple("Row", names)  # type: ignore[misc]
    return type("Row", (base,), {"__slots__": (), "__reduce__": lambda row: (named_row, (names, tuple(row)))})


def named_row(names: tuple[str, ...], values: tuple[object, ...]) -> object:
    """Return a named tuple that can be pickled."""
    return _row_class(names)._make(values)
