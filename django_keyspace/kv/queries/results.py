"""Answers a query: turns records into objects, rows, groups and aggregates."""

from __future__ import annotations

import functools
from collections import namedtuple
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from django_keyspace.kv.aggregates import Count, Max, Min, Reduction, Totals, loose_fields, reductions_of
from django_keyspace.kv.errors import QueryError
from django_keyspace.kv.queries.batches import Batch
from django_keyspace.kv.queries.cursor import Cursor
from django_keyspace.kv.queries.groups import Runs
from django_keyspace.kv.queries.limits import check_size, resolved, too_deep
from django_keyspace.kv.queries.lookups import Condition, is_impossible, joined
from django_keyspace.kv.queries.periods import with_date_ranges
from django_keyspace.kv.queries.query import Query
from django_keyspace.kv.queries.scan_warning import warn_of_scan
from django_keyspace.kv.queries.terms import Column, Constant, Order, Readings, Row, Sort, Term, fields_of, identity
from django_keyspace.kv.records import Found
from django_keyspace.operations.steps import Steps

if TYPE_CHECKING:
    from django_keyspace.kv.persistence.storage import Storage

Rows = list[tuple[Row, Found]]
"""Rows, each with the record that it was read from; for a group, with its first record, if any was read."""
_NO_RECORD: Final[Found] = (b"", b"")


def _bound(terms: Iterable[Term], readings: Readings) -> Steps[dict[Term, Term]]:
    """Bind each term once. One that is both selected and ordered by stays one object, so grouping computes it once."""
    bound = {}
    try:
        for term in terms:
            if term not in bound:
                bound[term] = yield from term.bound(readings)
    except RecursionError:  # subqueries in subqueries
        raise too_deep() from None
    return bound


class _Merging(NamedTuple):
    """How a query makes one result of several objects.

    Attributes:
        keys: the terms in which the objects of a group agree.
        having: the condition on groups.
        visible: the terms that ``distinct()`` compares.
    """

    keys: list[Term]
    having: Term
    visible: list[Term]


class Results:
    """One run of a query. :meth:`start` makes it.

    Attributes:
        where: the query's condition, bound.
    """

    def __init__(
        self, storage: Storage, query: Query, where: Term, order: Order, selected: list[Term], merging: _Merging | None
    ) -> None:
        self._storage = storage
        self._query = query
        self.where = where
        self._order = order
        self._selected = selected
        self._merging = merging
        self._is_done = False
        if query.merges_rows:
            self.cursor = Cursor(storage, where)
        else:
            self.cursor = Cursor(storage, where, order, query.low, query.high)

    @classmethod
    def start(cls, storage: Storage, query: Query, readings: Readings | None = None) -> Steps[Results]:
        """Run a query's subqueries, and get ready to read."""
        order = query.order()
        selected = [term for _, term in query.selected()]
        keys = query.group_keys(order) if query.merges_rows else []
        check_size(query.where)  # & and | combine query sets without the resolver
        terms = [*(sort.term for sort in order), *selected, *keys, query.where, query.having]
        bound = yield from _bound(terms, {} if readings is None else readings)

        merging = None
        if query.merges_rows:
            visible = [bound[term] for term in query.visible(order)]
            merging = _Merging([bound[key] for key in keys], bound[query.having], visible)
        where = with_date_ranges(storage.meta, bound[query.where])
        order = tuple(sort._replace(term=bound[sort.term]) for sort in order)
        return cls(storage, query, where, order, [bound[term] for term in selected], merging)

    @classmethod
    def aggregate(cls, storage: Storage, query: Query, expressions: Mapping[str, object]) -> Steps[dict[str, Any]]:
        """Compute aggregates over all results of a query."""
        resolver = query.resolver
        terms = {name: resolved(resolver.term, expression) for name, expression in expressions.items()}
        annotated = {each.slot for each in reductions_of(query.annotations.values())}
        for name, term in terms.items():
            slots = {each.slot for each in reductions_of([term])}
            if not slots or slots & annotated or loose_fields(term):
                raise QueryError(f"aggregate() takes Count, Min, Max, Sum and Avg, not {expressions[name]!r:.80}.")

        readings: Readings = {}
        results = yield from cls.start(storage, query.with_columns_for(terms.values()), readings)
        bound = yield from _bound(terms.values(), readings)
        row = yield from results._totals(reductions_of(bound.values()))
        return {name: resolver.output(bound[term]).evaluate(row) for name, term in terms.items()}

    def next_page(self) -> Steps[list[Any] | None]:
        """Return the next results, which may be none; None at the end."""
        if not self._selected and not self._query.merges_rows:
            page = yield from self.cursor.next_page()
            deferred = self._query.deferred_fields()
            return None if page is None else [self._storage.instance(record, deferred) for _, record in page]
        rows = yield from self._next_rows(self._selected)
        return None if rows is None else self._shaped(rows)

    def next_chunk(self, size: float) -> Steps[list[Any]]:
        """Return at least ``size`` results, or all that remain."""
        found: list[Any] = []
        while len(found) < size:
            page = yield from self.next_page()
            if page is None:
                break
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
        page = yield from self.cursor.next_page()
        read = self._storage.row_reader(terms)
        return None if page is None else [(read(self._storage.current_data(found[1])), found) for found in page]

    def _next_rows(self, terms: Sequence[Term]) -> Steps[Rows | None]:
        """Return the next rows of the result, with what some terms need."""
        if self._merging is None:
            return (yield from self._read(terms))
        if self._is_done:
            return None
        self._is_done = True
        query = self._query
        keys, having, visible = self._merging
        rows = yield from self._groups(keys, [*terms, *visible, *(sort.term for sort in self._order), having])
        rows = [each for each in rows if having.evaluate(each[0])]
        order = self._order if query.group_by is None else (*self._order, *map(Sort, keys))
        rows.sort(key=lambda each: [sort.key(each[0]) for sort in order])
        if query.distinct and query.group_by is not None and query.columns is not None:
            rows = _distinct(rows, visible)  # groups may differ only in terms that are not shown
        return rows[query.low : query.high]

    def _groups(self, keys: list[Term], terms: list[Term]) -> Steps[Rows]:
        """Return a row for each group, with what some terms need. Reads as few objects as the indexes allow."""
        reductions = reductions_of(terms)
        needs_no_values = all(isinstance(each.aggregate, Count) for each in reductions)
        runs = (yield from Runs.of(self._storage, self.where, keys)) if needs_no_values else None
        rows = None
        if runs is not None:
            counted = self._counted_terms(keys, terms) if runs.has_values_of(fields_of(keys)) else None
            if counted is not None:
                rows = yield from self._groups_from_keys(runs, keys, counted)
            elif not reductions:
                rows = yield from self._groups_from_samples(runs, keys, terms)
        if rows is None:
            rows = yield from self._groups_from_objects(keys, terms)
        if not rows and not keys and not is_impossible(self.where):
            # Without GROUP BY, SQL gives one row even for no objects.
            return [(Totals(reductions).results(), _NO_RECORD)]
        return rows

    def _groups_from_keys(self, runs: Runs, keys: list[Term], counted: dict[Hashable, Term]) -> Steps[Rows | None]:
        """Count the entries of an index, and load no object. Returns None if the store could not do that."""
        lengths = yield from runs.rows(bool(counted))
        if lengths is None:
            return None
        groups: dict[Hashable, Row] = {}
        for row, length in lengths:
            group = groups.setdefault(identity([term.evaluate(row) for term in keys]), row)
            for slot, value in counted.items():
                number = 0 if value.evaluate(row) is None else length
                group[slot] = group.get(slot, 0) + number
        return [(row, _NO_RECORD) for row in groups.values()]

    def _groups_from_samples(self, runs: Runs, keys: list[Term], terms: list[Term]) -> Steps[Rows | None]:
        """Load one object for each run of an index. Returns None if the store could not find them."""
        samples = yield from runs.representatives(self.where)
        if samples is None:
            return None
        groups = _Groups(self._storage, keys, terms)
        groups.add(samples)
        return groups.rows()

    def _groups_from_objects(self, keys: list[Term], terms: list[Term]) -> Steps[Rows]:
        """Load all matches. Warns if they are many, and an index could have counted them."""
        groups = _Groups(self._storage, keys, terms)
        loaded = 0
        while (page := (yield from self.cursor.next_page())) is not None:
            groups.add(page)
            loaded += len(page)

        reductions = reductions_of(terms)
        only_counts = bool(reductions) and all(isinstance(each.aggregate, Count) for each in reductions)
        is_large = 0 < self._storage.alias_state.config.scan_warning_keys < loaded
        if only_counts and is_large and not self._indexed().isdisjoint(fields_of(keys)):
            plan = yield from self.cursor.plan()
            if not plan.is_scan:  # the cursor itself warns of a scan
                warn_of_scan(self._storage, f"{plan}; group by {', '.join(fields_of(keys))}", [])
        return groups.rows()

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

    def _totals(self, reductions: list[Reduction]) -> Steps[Row]:
        row = Row()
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
        return row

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
        storage = self._storage
        (column,) = reduction.children
        where = joined(self.where, Condition(str(column), "isnull", False))
        found = yield from Cursor(storage, where, (Sort(column, isinstance(reduction.aggregate, Max)),), 0, 1).all()
        if not found:
            return reduction.aggregate.default
        _, record = found[0]
        return storage.evaluator(column)(storage.current_data(record))


class _Group(NamedTuple):
    first_row: Row
    first_record: Found
    totals: Totals


class _Groups:
    """Sorts loaded objects into groups, and keeps the running totals of each."""

    def __init__(self, storage: Storage, keys: list[Term], terms: list[Term]) -> None:
        self._storage = storage
        self._keys = keys
        self._reductions = reductions_of(terms)
        self._read = storage.row_reader(keys + terms)
        self._groups: dict[Hashable, _Group] = {}

    def add(self, page: list[Found]) -> None:
        batch = Batch.of(self._storage, page)
        columns = [_identities(term.evaluate_many(batch)) for term in self._keys]
        labels = list(zip(*columns, strict=True)) if columns else [()] * len(page)
        # Fast path: the first record for each label, without a loop in Python over all records.
        firsts = dict(zip(reversed(labels), reversed(page), strict=True))
        for label in dict.fromkeys(labels):
            if label not in self._groups:
                _, record = firsts[label]
                row = self._read(self._storage.current_data(record))
                self._groups[label] = _Group(row, firsts[label], Totals(self._reductions))
        if self._reductions:
            for label, row in zip(labels, batch.rows(fields_of(self._reductions)), strict=True):
                self._groups[label].totals.add(row)

    def rows(self) -> Rows:
        return [(group.first_row | group.totals.results(), group.first_record) for group in self._groups.values()]


def _distinct(rows: Rows, visible: Sequence[Term]) -> Rows:
    """Return one row for each combination of the visible values, in the order in which these first occur."""
    by_values = {}
    for row, found in rows:
        values = [term.evaluate(row) for term in visible]
        by_values[identity(values)] = row, found
    return list(by_values.values())


def _identities(values: list[Any]) -> Iterable[Hashable]:
    """Return a key of a dict for each value. Collections may be unhashable, and True would count as 1."""
    types = set(map(type, values))
    needs_identity = any(issubclass(kind, dict | list | tuple | bool) for kind in types)
    return map(identity, values) if needs_identity else values


@functools.lru_cache
def _row_class(names: tuple[str, ...]) -> Any:
    base = namedtuple("Row", names)  # type: ignore[misc]
    return type("Row", (base,), {"__slots__": (), "__reduce__": lambda row: (named_row, (names, tuple(row)))})


def named_row(names: tuple[str, ...], values: tuple[object, ...]) -> object:
    """Return a named tuple that can be pickled."""
    return _row_class(names)._make(values)
