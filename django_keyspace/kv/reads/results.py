"""Runs a query: turns records into objects, rows, groups and aggregates.

- A *term* is a resolved expression. It is *bound* once its subqueries, the time and the time zone are filled in. The
  *readings* hold the time and the time zone, so that all terms of a statement get the same.
- A *batch* has the field values that terms read, for a page of objects or for all groups (``batches.py``).
- A *row* is a dict of those values for one group. ``Rows`` pairs each with a ``Found``: an object's key and record.
- A *reduction* is the term of an aggregate. The row of a group has its result under the key ``reduction.slot``.
- The *keys* of a grouping are the terms in which its objects agree, as in ``GROUP BY``.
- A *run* is a stretch of an index whose entries have the same values (``groups.py``).
"""

import math
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from itertools import compress, repeat
from operator import itemgetter
from typing import Any, Final, NamedTuple

from django_keyspace.kv.access.base import Access
from django_keyspace.kv.access.storage import Storage
from django_keyspace.kv.aggregates import Count, Max, Min, Reduction, Totals, fields_outside_aggregates, reductions_of
from django_keyspace.kv.errors import QueryError
from django_keyspace.kv.queries.limits import check_size, resolved, too_deep
from django_keyspace.kv.queries.lookups import Condition, is_impossible, joined
from django_keyspace.kv.queries.query import Query
from django_keyspace.kv.queries.results import named_row
from django_keyspace.kv.queries.terms import (
    Batch,
    Column,
    Constant,
    Order,
    Readings,
    Row,
    Sort,
    Term,
    fields_of,
    identities,
    identity,
)
from django_keyspace.kv.reads.batches import DecodedBatch, RowBatch
from django_keyspace.kv.reads.cursor import open_cursor
from django_keyspace.kv.reads.groups import Runs
from django_keyspace.kv.reads.periods import with_date_ranges
from django_keyspace.kv.reads.query_state import LATEST, QueryState, in_one_state
from django_keyspace.kv.reads.scan_warning import warn_of_scan
from django_keyspace.kv.reads.sorting import Sorter
from django_keyspace.kv.records import Found
from django_keyspace.operations.steps import Steps

type Rows = list[tuple[Row, Found]]
"""The rows of groups, each with the group's first record, if any was read."""
_NO_RECORD: Final[Found] = (b"", b"")
_NO_VALUES: Final = RowBatch([])


def _bind_terms(terms: Iterable[Term], readings: Readings) -> Steps[dict[Term, Term]]:
    """Bind each term once. One that is both selected and ordered by stays one object, so grouping computes it once."""
    bound = {}
    try:
        for term in terms:
            if term not in bound:
                bound[term] = yield from term.bound(readings)
    except RecursionError:  # subqueries in subqueries
        raise too_deep() from None
    return bound


class _Page(NamedTuple):
    """What some results are built from: the record of each, and the values that its terms read."""

    records: list[Found]
    batch: Batch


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
    """One run of a query. The class methods answer a whole query from one state, except for :meth:`start`.

    Attributes:
        where: the query's condition, bound.
    """

    def __init__(
        self,
        access: Access,
        state: QueryState,
        query: Query,
        where: Term,
        order: Order,
        selected: list[Term],
        merging: _Merging | None,
    ) -> None:
        self._access = access
        self._state = state
        self._storage = access.storage
        self._query = query
        self.where = where
        self._order = order
        self._selected = selected
        self._merging = merging
        self._has_returned_groups = False
        if query.merges_rows:
            self.cursor = open_cursor(access, state, where)
        else:
            self.cursor = open_cursor(access, state, where, order, query.low, query.high)

    @classmethod
    def start(
        cls, access: Access, query: Query, readings: Readings | None = None, state: QueryState = LATEST
    ) -> Steps[Results]:
        """Bind all terms of a query, which runs its subqueries, and return the object that reads its results.

        A query *merges rows* if it is grouped, or combines ``distinct()`` with ``values()``.
        """
        order = query.order()
        selected = [term for _, term in query.selected()]
        group_keys = query.group_keys(order) if query.merges_rows else []
        check_size(query.where)  # & and | combine query sets without the resolver
        terms = [*(sort.term for sort in order), *selected, *group_keys, query.where, query.having]
        bound = yield from _bind_terms(terms, {} if readings is None else readings)

        merging = None
        if query.merges_rows:
            visible = [bound[term] for term in query.visible(order)]
            merging = _Merging([bound[key] for key in group_keys], bound[query.having], visible)
        # Lookups such as joined__year=2025 become ranges that an index can serve. That needs the bound time zone.
        where = with_date_ranges(access.storage.meta, bound[query.where])
        order = tuple(sort._replace(term=bound[sort.term]) for sort in order)
        return cls(access, state, query, where, order, [bound[term] for term in selected], merging)

    @classmethod
    def _in_one_state[T](
        cls, access: Access, query: Query, readings: Readings | None, read: Callable[[Results], Steps[T]]
    ) -> Steps[tuple[Results, T]]:
        """Start a query and read from it, as often as it takes to see one state. Returns the last run and what it read."""
        readings = {} if readings is None else readings

        def attempt(state: QueryState) -> Steps[tuple[Results, T]]:
            results = yield from cls.start(access, query, readings, state)
            return results, (yield from read(results))

        return in_one_state(access.storage, readings, attempt)

    @classmethod
    def all(cls, access: Access, query: Query, readings: Readings | None = None) -> Steps[list[Any]]:
        """Return all results of a query."""
        if query.shape != "object":
            _, values = yield from cls._in_one_state(access, query, readings, lambda run: run.next_chunk(math.inf))
            return values
        # Making an object sends signals, so it waits until the query can no longer start again.
        results, pages = yield from cls._in_one_state(access, query, readings, cls._all_pages)
        return [obj for page in pages for obj in results._build_results(page)]

    @classmethod
    def matches(
        cls, access: Access, query: Query, readings: Readings | None = None, enough: int | None = None
    ) -> Steps[tuple[Term, list[Found]]]:
        """Return the bound condition of a query without groups, and the records that meet it.

        Arguments:
            enough: stop after the page that passes this number of records.
        """
        results, records = yield from cls._in_one_state(access, query, readings, lambda run: run.cursor.all(enough))
        return results.where, records

    @classmethod
    def count(cls, access: Access, query: Query) -> Steps[int]:
        """Return the number of a query's results."""
        _, number = yield from cls._in_one_state(access, query, None, cls._count)
        return number

    @classmethod
    def aggregate(cls, access: Access, query: Query, expressions: Mapping[str, object]) -> Steps[dict[str, Any]]:
        """Compute ``aggregate()`` over all results of a query. Returns each expression's value under its name."""
        resolver = query.resolver
        terms = {name: resolved(resolver.term, expression) for name, expression in expressions.items()}
        annotation_slots = {reduction.slot for reduction in reductions_of(query.annotations.values())}
        for name, term in terms.items():
            slots = {reduction.slot for reduction in reductions_of([term])}
            # An expression needs an aggregate of its own. Outside of that, it may use no field and no annotated
            # aggregate.
            if not slots or slots & annotation_slots or fields_outside_aggregates(term):
                raise QueryError(f"aggregate() takes Count, Min, Max, Sum and Avg, not {expressions[name]!r:.80}.")

        readings: Readings = {}

        def compute(results: Results) -> Steps[tuple[dict[Term, Term], Row]]:
            bound = yield from _bind_terms(terms.values(), readings)
            return bound, (yield from results._compute_aggregates(reductions_of(bound.values())))

        # In a query that merges rows, the fields that the aggregates read must be selected too.
        _, (bound, row) = yield from cls._in_one_state(
            access, query.with_columns_for(terms.values()), readings, compute
        )
        return {name: resolver.output(bound[term]).evaluate(row) for name, term in terms.items()}

    def next_page(self) -> Steps[list[Any] | None]:
        """Return the next results, which may be none; None at the end."""
        page = yield from self._read_page(self._selected)
        return None if page is None else self._build_results(page)

    def _all_pages(self) -> Steps[list[_Page]]:
        pages = []
        while (page := (yield from self._read_page(self._selected))) is not None:
            pages.append(page)
        return pages

    def next_chunk(self, size: float) -> Steps[list[Any]]:
        """Return at least ``size`` results, or all that remain."""
        chunk: list[Any] = []
        while len(chunk) < size:
            page = yield from self.next_page()
            if page is None:
                break
            chunk += page
        return chunk

    def _build_results(self, page: _Page) -> list[Any]:
        """Turn a page into what the caller gets: objects, flat values, dicts, tuples or named tuples."""
        query = self._query
        if query.shape == "object":
            return self._build_objects(page)
        columns = self._output_columns(page.batch)
        if query.shape == "flat":
            return columns[0]
        tuples = _transposed(columns, len(page.batch))
        if query.shape == "tuple":
            return tuples
        names = tuple(name for name, _ in query.selected())
        if query.shape == "dict":
            return list(map(dict, map(zip, repeat(names), tuples)))
        return [named_row(names, values) for values in tuples]

    def _build_objects(self, page: _Page) -> list[Any]:
        columns = self._output_columns(page.batch)
        deferred = self._query.deferred_fields()
        objs = self._access.instances(list(map(itemgetter(1), page.records)), deferred)
        if columns:
            for (name, _), column in zip(self._query.selected(), columns, strict=True):
                for obj, value in zip(objs, column, strict=True):
                    setattr(obj, name, value)
        return objs

    def _output_columns(self, batch: Batch) -> list[list[Any]]:
        """Return the values of each selected term, as users see them."""
        return [self._query.resolver.output(term).evaluate_many(batch) for term in self._selected]

    def _read_page(self, terms: Sequence[Term]) -> Steps[_Page | None]:
        """Return the next page of the result, with the values that ``terms`` read; None at the end.

        Without grouping or ``distinct()``, that is the cursor's next page. Otherwise the first call returns all groups.
        """
        if self._merging is not None:
            if self._has_returned_groups:
                return None
            self._has_returned_groups = True
            rows = yield from self._merged_rows(self._merging, terms)
            return _Page(list(map(itemgetter(1), rows)), _batch_of(rows))
        records = yield from self.cursor.next_page()
        if records is None:
            return None
        if not terms and self._query.shape == "object":  # an object decodes its own record
            return _Page(records, _NO_VALUES)
        return _Page(records, DecodedBatch.of(self._storage.codec, records, terms))

    def _merged_rows(self, merging: _Merging, terms: Sequence[Term]) -> Steps[Rows]:
        """Return the rows of the groups: filtered by ``having``, sorted and sliced."""
        query = self._query
        group_keys, having, visible = merging
        rows = yield from self._groups(group_keys, [*terms, *visible, *(sort.term for sort in self._order), having])
        rows = list(compress(rows, having.evaluate_many(_batch_of(rows))))
        # Groups that tie in the requested order are sorted by their keys.
        order = self._order if query.group_by is None else (*self._order, *map(Sort, group_keys))
        sorter: Sorter[tuple[Row, Found]] = Sorter(order)
        sorter.add(rows, _batch_of(rows))
        rows = sorter.first_items()
        # This is values() with both aggregates and distinct().
        if query.distinct and query.group_by is not None and query.columns is not None:
            rows = _distinct(rows, visible)  # groups may differ only in terms that are not shown
        return rows[query.low : query.high]

    def _groups(self, keys: list[Term], terms: list[Term]) -> Steps[Rows]:
        """Return a row for each group, with the values and aggregates that ``terms`` read.

        This takes the cheapest way that works: from the entries of an index alone, from a sample of each run's objects
        if there are no aggregates, or else from all matching objects. The first two need the runs of an index, and may
        still give up.
        """
        reductions = reductions_of(terms)
        # This also holds if there is no aggregate at all. Sums and the others need the values of every object.
        only_counts = all(isinstance(reduction.aggregate, Count) for reduction in reductions)
        runs = (yield from Runs.of(self._access, self._state, self.where, keys)) if only_counts else None
        rows = None
        mark = self._state.mark()
        if runs is not None:
            counted_terms = self._counted_terms(keys, terms) if runs.has_values_of(fields_of(keys)) else None
            if counted_terms is not None:
                rows = yield from self._groups_from_keys(runs, keys, counted_terms)
            elif not reductions:
                rows = yield from self._groups_from_samples(runs, keys, terms)
        if rows is None:
            self._state.discard_since(mark)
            rows = yield from self._groups_from_objects(keys, terms)
        if not rows and not keys and not is_impossible(self.where):
            # Without GROUP BY, SQL gives one row even for no objects.
            return [(Totals(reductions).results(), _NO_RECORD)]
        return rows

    def _groups_from_keys(
        self, runs: Runs, keys: list[Term], counted_terms: dict[Hashable, Term]
    ) -> Steps[Rows | None]:
        """Count the entries of an index, and load no object. Returns None if the store could not do that.

        Arguments:
            counted_terms: the argument of each ``Count``, by its slot. As in SQL, None is not counted.
        """
        run_rows = yield from runs.rows(bool(counted_terms))
        if run_rows is None:
            return None
        groups: dict[Hashable, Row] = {}
        for row, length in run_rows:
            # Several runs may belong to one group. The row of the first becomes the group's.
            group = groups.setdefault(identity([term.evaluate(row) for term in keys]), row)
            for slot, counted_term in counted_terms.items():
                count = 0 if counted_term.evaluate(row) is None else length
                group[slot] = group.get(slot, 0) + count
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
        """Group all matching objects by loading them. Warns if they are many, and an index might have counted them."""
        groups = _Groups(self._storage, keys, terms)
        loaded_count = 0
        while (page := (yield from self.cursor.next_page())) is not None:
            groups.add(page)
            loaded_count += len(page)

        reductions = reductions_of(terms)
        only_counts = bool(reductions) and all(isinstance(reduction.aggregate, Count) for reduction in reductions)
        is_large = 0 < self._storage.alias_state.config.scan_warning_keys < loaded_count
        has_index = not self._indexed_fields().isdisjoint(fields_of(keys))
        if only_counts and is_large and has_index:
            plan = yield from self.cursor.plan()
            if not plan.is_scan:  # the cursor itself warns of a scan
                warn_of_scan(self._storage, f"{plan}; group by {', '.join(fields_of(keys))}", [])
        return groups.rows()

    def _counted_terms(self, keys: list[Term], terms: list[Term]) -> dict[Hashable, Term] | None:
        """Return the term that each ``Count`` counts, by its slot; None if the groups' values and sizes are not enough.

        They are enough if each aggregate counts all objects or a grouped field, and the terms read no other field. The
        query must also return values, since objects need their records.
        """
        grouped_fields = {term.name for term in keys if isinstance(term, Column)}
        counted_terms: dict[Hashable, Term] = {}
        for reduction in reductions_of(terms):
            (value,) = reduction.children
            counts_grouped_field = (
                isinstance(value, Column) and value.name in grouped_fields and not reduction.aggregate.distinct
            )
            if not counts_grouped_field and not self._counts_objects(reduction):
                return None
            counted_terms[reduction.slot] = value if counts_grouped_field else Constant(1)
        other_fields = {name for term in terms for name in fields_outside_aggregates(term)}
        return counted_terms if self._query.columns is not None and other_fields <= {*fields_of(keys)} else None

    def _count(self) -> Steps[int]:
        """Return the number of results."""
        if self._merging is not None:
            return len((yield from self._merged_rows(self._merging, [])))
        return (
            yield from open_cursor(self._access, self._state, self.where, (), self._query.low, self._query.high).count()
        )

    def _compute_aggregates(self, reductions: list[Reduction]) -> Steps[Row]:
        """Return a row with the result of each aggregate over all results of the query.

        A count of all objects, and ``Min`` or ``Max`` of an indexed field, may have a *shortcut*: a small query of
        their own. That is used if all aggregates have one. Otherwise one pass feeds them all: with the pages of objects
        or, if the query is grouped or distinct, with its merged rows.
        """
        if all(map(self._has_shortcut, reductions)):
            row = Row()
            for reduction in reductions:
                row[reduction.slot] = yield from (
                    self._count() if isinstance(reduction.aggregate, Count) else self._read_min_or_max(reduction)
                )
            return row
        totals = Totals(reductions)
        arguments = [reduction.children[0] for reduction in reductions]
        while (page := (yield from self._read_page(arguments))) is not None:
            totals.add(page.batch)
        return totals.results()

    def _has_shortcut(self, reduction: Reduction) -> bool:
        """Return True for a count of all objects, and for ``Min`` or ``Max`` of an indexed field.

        Neither has a shortcut if the query is sliced, or if it merges rows.
        """
        (value,) = reduction.children
        if self._query.merges_rows or self._query.is_sliced:
            return False
        if type(reduction.aggregate) in (Min, Max):
            return isinstance(value, Column) and value.name in self._indexed_fields()
        return self._counts_objects(reduction)

    def _counts_objects(self, reduction: Reduction) -> bool:
        """Return True for a ``Count`` that equals the number of objects, such as ``Count("*")`` or ``Count("pk")``."""
        (value,) = reduction.children
        if not isinstance(reduction.aggregate, Count) or reduction.aggregate.distinct:
            return False
        is_constant = isinstance(value, Constant) and value.value is not None
        return is_constant or (isinstance(value, Column) and value.name in self._storage.meta.key_names)

    def _indexed_fields(self) -> set[str]:
        meta = self._storage.meta
        indexes = [index for index in meta.indexes.values() if not index.is_partial]
        return {*meta.key_names, *(name for index in indexes for name in index.field_names)}

    def _read_min_or_max(self, reduction: Reduction) -> Steps[object]:
        """Return the ``Min`` or ``Max`` of a field, by reading the first object in that order which has a value."""
        storage = self._storage
        (column,) = reduction.children
        where = joined(self.where, Condition(str(column), "isnull", False))
        records = yield from open_cursor(
            self._access, self._state, where, (Sort(column, isinstance(reduction.aggregate, Max)),), 0, 1
        ).all()
        if not records:
            return reduction.aggregate.default
        _, record = records[0]
        return storage.codec.evaluator(column)(storage.codec.current_data(record))


class _Groups:
    """Sorts loaded objects into groups, and keeps the running totals of each."""

    def __init__(self, storage: Storage, keys: list[Term], terms: list[Term]) -> None:
        self._storage = storage
        self._keys = keys
        self._terms = keys + terms
        self._totals = Totals(reductions_of(terms))
        self._first_objects: dict[Hashable, tuple[Row, Found]] = {}

    def add(self, page: list[Found]) -> None:
        """Add a page of ``(key, record)`` pairs to their groups."""
        batch = DecodedBatch.of(self._storage.codec, page, self._terms)
        group_ids = _ids_by(self._keys, batch)
        if not all(map(self._first_objects.__contains__, group_ids)):
            self._open_groups(page, batch, group_ids)
        self._totals.add_to_groups(batch, group_ids)

    def _open_groups(self, page: list[Found], batch: Batch, group_ids: list[Hashable]) -> None:
        """Note the first object of each new group, whose values the group shows."""
        # A dict keeps the last value of a repeated key, so the page is read backwards.
        first_positions = dict(zip(reversed(group_ids), reversed(range(len(page))), strict=True))
        is_first = [False] * len(page)
        for group_id, position in first_positions.items():
            is_first[position] = group_id not in self._first_objects
        rows = batch.where(is_first).rows(fields_of(self._terms))
        first_objects = zip(rows, compress(page, is_first), strict=True)
        self._first_objects.update(zip(compress(group_ids, is_first), first_objects, strict=True))

    def rows(self) -> Rows:
        """Return the groups in the order in which they first occurred."""
        return [(row | self._totals.results(group_id), found) for group_id, (row, found) in self._first_objects.items()]


def _batch_of(rows: Rows) -> RowBatch:
    return RowBatch(list(map(itemgetter(0), rows)))


def _transposed(columns: Sequence[list[Any]], length: int) -> list[Any]:
    """Return a tuple for each position in some columns, of which there may be none."""
    return list(zip(*columns, strict=True)) if columns else [()] * length


def _ids_by(terms: Sequence[Term], batch: Batch) -> list[Hashable]:
    """Return an id for each object. Objects have equal ids if they agree in all terms."""
    columns = [identities(term.evaluate_many(batch)) for term in terms]
    return columns[0] if len(columns) == 1 else _transposed(columns, len(batch))


def _distinct(rows: Rows, visible: Sequence[Term]) -> Rows:
    """Return one row for each combination of the visible values, in the order in which these first occur."""
    rows_by_id = dict(zip(_ids_by(visible, _batch_of(rows)), rows, strict=True))
    return list(rows_by_id.values())
