"""Lists the ways to find a query's objects: by key, a range of keys, an index, or a full scan.

A :class:`Source` is something that can be read in order: the records themselves, in key order, or the entries of an
index, ordered by its fields and then by key. Those fields are its *columns*. Conditions *narrow* a source: values for
its first columns, then a range for the next one. Plans are ranked by how far they are narrowed, then by their order.
The cursor makes the final choice.

- A field is *fixed* if the query allows only one value for it, as ``status="new"`` does. It cannot affect the order.
- The *residual* of a plan holds the conditions that its keys and ranges do not enforce.
- A *probe* is a prefix in another index, such as that of ``status="new"``. Looking for an object's entry under it tests
  the condition without loading the object.
- An index is *ready* once it is completely built.
- An entry that would be too long keeps its first ``EXACT_BYTES`` bytes, and a hash replaces the rest.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from django_keyspace.exceptions import InvalidArgument
from django_keyspace.kv.fields import FieldPlan
from django_keyspace.kv.key_layout import Index
from django_keyspace.kv.meta_options import Options
from django_keyspace.kv.queries.lookups import EVERYTHING, Condition, Group, is_impossible, joined, operands
from django_keyspace.kv.queries.terms import Column, Order, Row, Sort, Term
from django_keyspace.operations import AFTER, BATCH_OPERATIONS_MAX, KEY_BYTES_MAX
from django_keyspace.operations.ordered_encoding import (
    EXACT_BYTES,
    end_of_prefix,
    ordered,
    ordered_beginning,
    read_ordered,
    short_entry,
)
from django_keyspace.operations.scan_arguments import BOUND_BYTES_MAX
from django_keyspace.operations.scan_questions import Bounds, Part

RANGES_MAX: Final = 1_000
"""A query reads at most this many ranges. With a longer list in ``in``, it reads one range and filters."""

_ABOVE_NONE: Final = end_of_prefix(ordered(None)) or b""
_RANGE_LOOKUPS: Final = frozenset({"gt", "gte", "lt", "lte", "startswith"})


class Range(NamedTuple):
    """A range of keys to read.

    Attributes:
        prefix: the common prefix of its keys.
        low: the lower bound, inclusive.
        high: the upper bound, exclusive; None for the end of the prefix.
    """

    prefix: bytes
    low: bytes
    high: bytes | None

    @classmethod
    def of(cls, bounds: Bounds) -> Range:
        """Return the range between two bounds, with its longest common prefix."""
        low, high = bounds
        common_length = _common_prefix_length(low, high)
        prefix = low[: min(common_length + 1, KEY_BYTES_MAX)]
        # The bounds differ in this prefix's last byte, but the exclusive upper bound may be just where the prefix ends.
        if high == end_of_prefix(prefix):
            return cls(prefix, low, None)
        return cls(prefix[:common_length], low, high)

    @property
    def bounds(self) -> Bounds:
        """The range as a scan takes it."""
        end = end_of_prefix(self.prefix) or b""
        high = min(self.high or end, end)
        return self.low[:BOUND_BYTES_MAX], high[:BOUND_BYTES_MAX]

    def walk(self, forward: bool) -> tuple[bytes, bytes, bool | str, bool]:
        """Return the arguments ``prefix``, ``start_key``, ``skip`` and ``forward`` with which ``list`` reads the range.

        A forward walk starts at ``low``, which is inclusive. A backward one starts at ``high``, which is exclusive and
        must be skipped, or without ``high`` at the end of the prefix.
        """
        # A bound that is longer than any key has to be cut, and then sorts below the real one. So a cut `low` lies
        # outside the range, and a cut `high` inside.
        if forward:
            start = self.low
            excludes_start = len(start) > KEY_BYTES_MAX
        else:
            start = self.high or b""
            excludes_start = 0 < len(start) <= KEY_BYTES_MAX
        skip = AFTER if excludes_start else False
        return self.prefix, start[:KEY_BYTES_MAX], skip, forward

    def ends_with_prefix(self, forward: bool) -> bool:
        """Return whether a walk through the range goes on to the last key of its prefix."""
        return self.high is None if forward else self.low == self.prefix

    def covers(self, key: bytes) -> bool:
        """Return True if a key lies in the range."""
        if not key.startswith(self.prefix) or key < self.low:
            return False
        return self.high is None or key < self.high


def make_range(beginning: bytes, low: bytes, high: bytes | None) -> Range:
    """Return the range from ``low`` up to ``high`` within the prefix ``beginning``, with its longest common prefix."""
    if high is None:
        return Range(beginning, low, None)
    if high == end_of_prefix(low):
        return Range(low, low, None)
    return Range(low[: _common_prefix_length(low, high)], low, high)


def _common_prefix_length(low: bytes, high: bytes) -> int:
    """Return the length of the common prefix of two keys."""
    length = 0
    for low_byte, high_byte in zip(low, high, strict=False):
        if low_byte != high_byte:
            break
        length += 1
    return length


@dataclass(slots=True)
class Source:
    """A range of keys that can be read in order: of records or of an index.

    Attributes:
        index: None for the records themselves.
        prefix: the common prefix of its keys.
        columns: all the fields that its keys are ordered by.
    """

    index: Index | None
    prefix: bytes
    columns: tuple[FieldPlan, ...]

    def names_through(self, field_names: Collection[str]) -> list[str]:
        """Return the names of as many leading columns as it takes to include some fields; of all, if one is missing."""
        names = [column.name for column in self.columns]
        for end in range(len(names)):
            leading = names[:end]
            if set(leading).issuperset(field_names):
                return leading
        return names

    def values_in(self, key: bytes, names: Iterable[str]) -> Row:
        """Return the values of the leading columns in an unhashed key."""
        values = Row()
        end = len(self.prefix)
        for name in names:
            values[name], end = read_ordered(key, end)
        return values

    @property
    def has_every_object(self) -> bool:
        """False for a unique index that allows None, for which it has no entry."""
        return not (self.index and self.index.unique and any(column.field.null for column in self.columns))

    def __str__(self) -> str:
        if self.index is None:
            return f"key {', '.join(plan.name for plan in self.columns)}"
        return f"{'unique index' if self.index.unique else 'index'} {', '.join(self.index.field_names)}"


class QueryPlan(NamedTuple):
    """The plan by which a query finds its objects.

    Attributes:
        source: the source to scan or look up in.
        keys: keys in the source to look up; None if ranges are walked. They are in order, except in a merged branch.
        ranges: the ranges to scan, in order. With neither keys nor ranges, nothing can match.
        forward: direction of the walk.
        enforced: the conditions that the keys and ranges already enforce.
        residual: the conditions that each object is tested against.
        presorted: the leading part of the wanted order, which the source provides.
        sort: the remainder of that order, which needs sorting.
        branches: for an OR, the plans whose results are merged, instead of keys and ranges.
        probes: prefixes in other indexes, under each of which a result has an entry.
        probed: how many conditions of ``residual`` the probes enforce.
    """

    source: Source
    keys: tuple[bytes, ...] | None
    ranges: tuple[Range, ...]
    forward: bool
    enforced: tuple[Condition, ...]
    residual: Group
    presorted: Order = ()
    sort: Order = ()
    branches: tuple[QueryPlan, ...] = ()
    probes: tuple[bytes, ...] = ()
    probed: int = 0

    def leaves(self) -> list[QueryPlan]:
        """Return the plan itself, or the branches of a union, each with the union's further conditions."""
        leaves = [leaf for branch in self.branches for leaf in branch.leaves()]
        return [leaf._replace(residual=joined(leaf.residual, self.residual)) for leaf in leaves] or [self]

    def bounds(self) -> list[Bounds]:
        """Return all ranges that the plan reads, as a scan takes them."""
        bounds = [key_range.bounds for key_range in self.ranges]
        for branch in self.branches:
            bounds += branch.bounds()
        return sorted(bounds)

    def parts(self) -> list[Part]:
        """Return what each of the :meth:`leaves` reads, as a scan takes it."""
        return [Part(leaf.bounds(), leaf.probes, leaf.keys or ()) for leaf in self.leaves()]

    @property
    def lookup_count(self) -> int:
        """The number of single keys that the plan looks up, in addition to its ranges."""
        return len(self.keys or ()) + sum(branch.lookup_count for branch in self.branches)

    @property
    def uses_index(self) -> bool:
        """Whether the plan reads anything but the records in the order of their keys."""
        return bool(self.branches) or self.source.index is not None

    @property
    def is_ordered(self) -> bool:
        """Whether the source has the wanted order, or its beginning."""
        return bool(self.presorted) or not self.sort

    @property
    def is_decided_by_keys(self) -> bool:
        """Whether keys alone tell which objects match."""
        return len(self.residual.children) == self.probed and all(branch.is_decided_by_keys for branch in self.branches)

    @property
    def is_narrowed(self) -> bool:
        """Whether the plan reads only a part of its source."""
        return bool(self.enforced) or not self.ranges

    @property
    def has_exact_ranges(self) -> bool:
        """Whether the plan reads ranges in which every key is a result."""
        return bool(self.ranges) and not self.residual.children

    @property
    def is_scan(self) -> bool:
        """Return True if the plan reads objects that the conditions then drop."""
        return not self.is_narrowed and bool(self.residual.children)

    def __str__(self) -> str:
        """Describe the plan for ``explain()`` and for warnings: what it reads, then how it filters and sorts."""
        if self.branches:
            parts = ["union of " + " and ".join(f"[{branch}]" for branch in self.branches)]
        elif self.keys is not None:
            key_count = len(self.keys)
            parts = [
                f"{key_count:,} {'key' if key_count == 1 else 'keys'} of the {self.source}" if key_count else "nothing"
            ]
        elif not self.ranges:
            parts = ["nothing"]
        else:
            direction = "" if self.forward else ", backwards"
            parts = [f"{self._describe_ranges()} of the {self.source}{direction}"]
        if self.enforced:
            parts.append("by " + " and ".join(map(str, self.enforced)))
        if self.residual.children:
            parts.append(f"filter {self.residual}")
        if self.sort:
            parts.append(f"sort {'ties ' if self.presorted else ''}by {', '.join(map(str, self.sort))}")
        return "; ".join(parts)

    def _describe_ranges(self) -> str:
        if len(self.ranges) > 1:
            return f"{len(self.ranges):,} ranges"
        if self.is_scan:
            return "scan"
        return "range" if self.enforced else "all"


def total_order(meta: Options, where: Term, order: Order) -> Order:
    """Extend an order so that it has no ties, which keeps pages consistent whichever plan reads them.

    If an index has the order, ties come in the index's order. Otherwise they come in the order of the key. For example,
    with an index on ``(score, name)``, ``order_by("-score")`` continues with ``"-name"`` and ``"-pk"``.
    """
    fixed_names = fixed_fields(operands(where))
    significant_order = _significant_order(meta, order, fixed_names)
    tie_breakers = meta.key_plans
    descends = False
    best_rank = (-1, 0)
    for source in sources(meta, meta.indexes) if significant_order else ():
        # Prefer the source with the most fields that the query fixes, and then the one with the fewest fields.
        fixed_columns = sum(column.name in fixed_names for column in source.columns)
        rank = fixed_columns, -len(source.columns)
        # The source must provide all terms of the order.
        if rank > best_rank and count_presorted(source, significant_order, fixed_names) == len(significant_order):
            tie_breakers = source.columns + meta.key_plans
            descends = significant_order[0].descends
            best_rank = rank
    return order + tuple(Sort(Column(column.name, column.kind), descends) for column in tie_breakers)


def make_plans(meta: Options, where: Term, order: Order, ready: Collection[str]) -> list[QueryPlan]:
    """Return the plans that are worth considering, the most promising first.

    There is at most one for each source, and a union for each OR whose alternatives can all avoid a full scan.

    Arguments:
        order: empty for any order.
        ready: names of the indexes that have every object.
    """
    records, *indexes = sources(meta, ready)
    if is_impossible(where):
        # A plan with neither keys nor ranges reads nothing.
        return [QueryPlan(records, (), (), True, (), EVERYTHING)]
    required_conditions = operands(where)
    conditions_by_field: dict[str, list[Condition]] = {}
    for condition in required_conditions:
        if isinstance(condition, Condition):
            conditions_by_field.setdefault(condition.field, []).append(condition)
    fixed_names = fixed_fields(required_conditions)
    significant_order = _significant_order(meta, order, fixed_names)
    # A source helps only if its first column has a condition, or begins the order.
    useful_fields = {*conditions_by_field, significant_order[0].field} if significant_order else conditions_by_field
    ranked: list[_Ranked] = []
    useful_indexes = [index for index in indexes if index.columns[0].name in useful_fields]
    is_key_useful = records.columns[0].name in useful_fields
    # If the key does not help, the records are only the fallback, and come last.
    for source in (records, *useful_indexes) if is_key_useful else (*useful_indexes, records):
        if source is records and any(plan.enforced for _, plan in ranked):
            break  # a scan in no useful order cannot beat a narrowed index
        candidate = _plan_for_source(source, required_conditions, conditions_by_field, significant_order, fixed_names)
        if candidate is None:
            continue
        keys = candidate.plan.keys
        if keys is not None and len(keys) <= _FEW_KEYS:  # no other plan is worth a comparison
            return [candidate.plan]
        ranked.append(candidate)
    for condition in required_conditions:
        if branches := _branches_of(meta, condition, ready):
            residual = Group(tuple(other for other in required_conditions if other is not condition))
            # The merged results of several branches have no order, so they are always sorted, by default by key.
            sort = significant_order or total_order(meta, where, ())
            union = QueryPlan(records, None, (), True, (), residual, sort=sort, branches=_merge_lookups(branches))
            # A union of many branches ranks high, since any other plan would test each object against each branch.
            score = _SCORE_UNIQUE_LOOKUP if len(branches) > _FEW_KEYS else 0
            ranked.append(_Ranked(score, union))
    ranked.sort(key=lambda candidate: -candidate.score)
    return [_with_probes(plan, indexes, conditions_by_field, fixed_names) for _, plan in ranked]


def walk_by_key(meta: Options, where: Term, order: Order) -> QueryPlan:
    """Return the plan that reads all records in the order of their keys, and then filters and sorts them."""
    (records,) = sources(meta, ())
    everything = Range(records.prefix, records.prefix, None)
    return QueryPlan(records, None, (everything,), True, (), Group(tuple(operands(where))), sort=order)


def _branches_of(meta: Options, condition: Term, ready: Collection[str]) -> list[QueryPlan]:
    """Return a narrowed plan for each alternative of an OR; none if it is no OR, or if some alternative needs a scan."""
    alternatives = operands(condition, any_of=True)
    if len(alternatives) <= 1:
        return []
    branches = []
    for alternative in alternatives:
        narrowed = [plan for plan in make_plans(meta, alternative, (), ready) if plan.is_narrowed]
        if not narrowed:
            return []
        branches.append(narrowed[0])
    return branches


def _with_probes(
    plan: QueryPlan, indexes: list[Source], conditions_by_field: dict[str, list[Condition]], fixed_names: set[str]
) -> QueryPlan:
    """Return the plan with probes that enforce some of its residual conditions, if it can have any.

    Only an index whose fields are all fixed can be probed. For example, a walk through the index on ``created`` can
    probe the index on ``status`` for ``status="new"``.
    """
    unprobed = list(plan.residual.children)
    if not plan.source.index or not plan.ranges or not unprobed:  # only a walk through an index probes
        return plan
    probes = []
    for source in indexes:
        index = source.index
        # The entries of a unique index do not end with their objects' keys, so a prefix cannot find them.
        if index is None or index.unique or not fixed_names.issuperset(index.field_names):
            continue
        # Narrow by the index's own fields only. In a probe, the object's key follows them.
        narrowed = _narrow(Source(index, index.prefix, index.plans), conditions_by_field, prefixes_max=1)
        enforces_a_residual_condition = not set(narrowed.enforced).isdisjoint(unprobed)
        if narrowed.matched_columns < len(index.plans) or not enforces_a_residual_condition:
            continue
        prefix = index.prefix + narrowed.value_prefixes[0]
        if len(prefix) < EXACT_BYTES:  # a hash may have replaced the end of a longer one
            probes.append(prefix)
            unprobed = [condition for condition in unprobed if condition not in narrowed.enforced]
    if not probes:
        return plan
    probed = len(plan.residual.children) - len(unprobed)
    return plan._replace(probes=tuple(probes), probed=probed)


def _merge_lookups(branches: Iterable[QueryPlan]) -> tuple[QueryPlan, ...]:
    """Merge the branches that only look up keys in one source. The merged keys have no order.

    This saves the paged reader a call for each branch. A scan sends all branches in one question, and fewer parts keep
    that question within its limit.
    """
    lookups_by_source: dict[bytes, list[QueryPlan]] = {}
    merged = []
    for plan in branches:
        if plan.keys is None or plan.residual.children:
            merged.append(plan)
        else:
            lookups_by_source.setdefault(plan.source.prefix, []).append(plan)
    for source_lookups in lookups_by_source.values():
        keys = {key for plan in source_lookups for key in plan.keys or ()}
        # `enforced` must be empty, or Listing._note_branches would test every key against the first branch's condition.
        merged.append(source_lookups[0]._replace(keys=tuple(keys), enforced=()))
    return tuple(merged)


def fixed_fields(required: list[Term]) -> set[str]:
    """Return the fields for which some conditions allow only one value."""
    return {child.field for child in required if isinstance(child, Condition) and _allows_one_value(child)}


def _significant_order(meta: Options, order: Order, fixed_names: set[str]) -> Order:
    """Return an order without the terms that cannot change it: fixed fields, repeats, and all after the key."""
    significant = []
    determined_names = set(fixed_names)
    for sort in order:
        if determined_names.issuperset(meta.key_names):
            break
        if sort.field not in determined_names:
            significant.append(sort)
            determined_names.add(sort.field or "")
    return tuple(significant)


def sources(meta: Options, ready: Collection[str]) -> Iterable[Source]:
    """Yield the records, and then the indexes that are ready and have all objects."""
    key_plans = meta.key_plans
    yield Source(None, meta.record_prefix, key_plans)
    for name, index in meta.indexes.items():
        if name in ready and not index.is_partial:
            # Key fields that repeat index fields do not affect the order, but are still part of the entry.
            yield Source(index, index.prefix, index.plans if index.unique else index.plans + key_plans)


def _allows_one_value(condition: Condition) -> bool:
    return condition.lookup == "exact" or (condition.lookup == "isnull" and condition.value)


# ------------------------------------------------------------------------------------------------- narrowing


class _Narrowed(NamedTuple):
    """A source narrowed by conditions. All bytes are encoded values, without the source's prefix.

    Attributes:
        value_prefixes: one for each combination of values that the leading columns may have.
        matched_columns: the number of those columns.
        low, high: the bounds of the next column, inclusive and exclusive; empty and None if it has none.
        enforced: the conditions that these values and bounds enforce.
    """

    value_prefixes: list[bytes]
    matched_columns: int
    low: bytes
    high: bytes | None
    enforced: list[Condition]


def _narrow(source: Source, conditions_by_field: dict[str, list[Condition]], prefixes_max: int) -> _Narrowed:
    """Narrow a source by values for as many leading columns as possible, and then by bounds for the next one.

    For an index on ``(a, b, c)``, ``a=1, b__in=[2, 3], c__gt=4`` gives the prefixes ``(1, 2)`` and ``(1, 3)``, and a
    lower bound for ``c``. A column whose values would make more than ``prefixes_max`` prefixes can only have bounds.
    """
    value_prefixes = [b""]
    enforced: list[Condition] = []
    for position, column in enumerate(source.columns):
        conditions = conditions_by_field.get(column.name, [])
        # Choose a condition that lists the column's values. A single value is preferred to ``in``.
        condition = min(
            (condition for condition in conditions if _allows_one_value(condition) or condition.lookup == "in"),
            key=lambda condition: condition.lookup == "in",
            default=None,
        )
        values = _encoded_values(condition) if condition is not None else None
        are_too_many = values is not None and len(values) * len(value_prefixes) > prefixes_max
        if condition is None or values is None or are_too_many:
            low, high, bound_conditions = _field_bounds(column, conditions)
            return _Narrowed(value_prefixes, position, low, high, enforced + bound_conditions)
        value_prefixes = [prefix + value for prefix in value_prefixes for value in values]
        enforced.append(condition)
    return _Narrowed(value_prefixes, len(source.columns), b"", None, enforced)


def _encoded_values(condition: Condition) -> list[bytes] | None:
    """Return the encoded values that a condition allows, sorted; None if they have no order."""
    values = {"exact": (condition.value,), "isnull": (None,)}.get(condition.lookup, condition.value)
    try:
        return sorted({ordered(value) for value in values})
    except InvalidArgument:
        return None


def _field_bounds(column: FieldPlan, conditions: list[Condition]) -> tuple[bytes, bytes | None, list[Condition]]:
    """Intersect the bounds that some conditions put on one field. Returns ``(low, high, enforced conditions)``.

    ``low`` is inclusive, and empty if there is no lower bound. ``high`` is exclusive, and None if there is no upper
    one. Conditions that give no bounds are left out: other lookups, and those whose value has no order.
    """
    low = b""
    high: bytes | None = None
    enforced: list[Condition] = []
    for condition in conditions:
        # startswith compares a value's text, which follows the order of the keys only in a text field.
        if condition.lookup in _RANGE_LOOKUPS and (condition.lookup != "startswith" or column.kind is str):
            try:
                lower, upper = _lookup_bounds(condition)
            except InvalidArgument:
                continue
        elif condition.lookup == "isnull" and not condition.value:
            # None sorts before all other values.
            lower, upper = _ABOVE_NONE, None
        else:
            continue
        enforced.append(condition)
        low = max(low, lower)
        if upper is not None:
            high = upper if high is None else min(high, upper)
    return low, high, enforced


def _lookup_bounds(condition: Condition) -> tuple[bytes, bytes | None]:
    """Return the inclusive lower and the exclusive upper bound for ``gt``, ``gte``, ``lt``, ``lte`` or ``startswith``.

    All keys with one value begin with its encoding, so the end of that prefix lies just above them. None sorts first
    and matches no comparison, so ``lt`` and ``lte`` begin above it.
    """
    value = condition.value
    if condition.lookup == "gt":
        return end_of_prefix(ordered(value)) or b"", None
    if condition.lookup == "gte":
        return ordered(value), None
    if condition.lookup == "lt":
        return _ABOVE_NONE, ordered(value)
    if condition.lookup == "lte":
        return _ABOVE_NONE, end_of_prefix(ordered(value))
    prefix = ordered_beginning(value)
    return prefix, end_of_prefix(prefix)


# ------------------------------------------------------------------------------------------------- choosing

_FEW_KEYS: Final = 20
# The scores of plans. Looking up single keys beats any walk.
_SCORE_KEY_LOOKUP: Final = 1_000
_SCORE_UNIQUE_LOOKUP: Final = 900
_SCORE_PER_COLUMN: Final = 10
# Bounds score higher than records in the right order: a range reads some objects, and a scan reads all of them.
_SCORE_BOUNDS: Final = 6
_SCORE_ORDER: Final = 3
_SCORE_RECORDS: Final = 2


class _Ranked(NamedTuple):
    score: int
    plan: QueryPlan


def _plan_for_source(
    source: Source,
    required: list[Term],
    conditions_by_field: dict[str, list[Condition]],
    significant_order: Order,
    fixed_names: set[str],
) -> _Ranked | None:
    """Return the plan for one source with its score, or None if some matching object might have no entry in it.

    If the conditions give values for all columns of a unique source, the plan looks up single keys. Otherwise it walks
    ranges.

    Arguments:
        required: the conditions that must all hold.
    """
    narrowed = _narrow(source, conditions_by_field, BATCH_OPERATIONS_MAX)
    is_unique = source.index is None or source.index.unique
    is_lookup = is_unique and narrowed.matched_columns == len(source.columns)
    # A query may look up more keys than it may walk ranges.
    if not is_lookup and len(narrowed.value_prefixes) > RANGES_MAX:
        narrowed = _narrow(source, conditions_by_field, RANGES_MAX)
    # A unique index has no entry for an object with None in one of its fields.
    if source.index is not None and source.index.unique and not _has_entry_for_each_match(source, narrowed):
        return None

    enforced = tuple(narrowed.enforced)
    enforced_set = set(enforced)
    residual = Group(tuple(condition for condition in required if condition not in enforced_set))
    presorted_count = count_presorted(source, significant_order, fixed_names)
    is_backwards = presorted_count > 0 and significant_order[0].descends
    # Its keys (None) or its ranges (empty) are filled in below.
    plan = QueryPlan(
        source,
        None,
        (),
        not is_backwards,
        enforced,
        residual,
        significant_order[:presorted_count],
        significant_order[presorted_count:],
    )
    key_prefixes = [source.prefix + prefix for prefix in narrowed.value_prefixes]
    if is_backwards:
        key_prefixes.reverse()

    if is_lookup:
        if source.index is None:  # no record has a key above the length limit
            keys = tuple(prefix for prefix in key_prefixes if len(prefix) <= KEY_BYTES_MAX)
            return _Ranked(_SCORE_KEY_LOOKUP, plan._replace(keys=keys))
        entries = tuple(map(short_entry, key_prefixes))
        return _Ranked(_SCORE_UNIQUE_LOOKUP, plan._replace(keys=entries))

    requested_ranges = _ranges_under(key_prefixes, narrowed.low, narrowed.high)
    if source.index is None:
        ranges = tuple(key_range for key_range in requested_ranges if len(key_range.prefix) <= KEY_BYTES_MAX)
    else:
        # Widening can make ranges equal, and each must be read only once.
        ranges = tuple(dict.fromkeys(map(_widen_for_hashes, requested_ranges)))
        if ranges != tuple(requested_ranges):
            # The ranges are wider than the conditions, so each object has to be tested against all of them.
            plan = plan._replace(residual=Group(tuple(required)))
    provides_order = bool(significant_order) and not plan.sort
    return _Ranked(_score(source, narrowed, provides_order), plan._replace(ranges=ranges))


def _ranges_under(value_prefixes: list[bytes], low: bytes, high: bytes | None) -> list[Range]:
    """Return, for each prefix, the range in which the next field lies between two bounds."""
    if low and high is not None and low >= high:  # the bounds contradict each other
        return []
    ranges = []
    for start in value_prefixes:
        end = None if high is None else start + high
        ranges.append(make_range(start, start + low, end))
    return ranges


def _score(source: Source, narrowed: _Narrowed, provides_order: bool) -> int:
    """Return how promising a walk through a narrowed source is. Higher is better.

    Columns with given values count most, then bounds for the next column, then having the query's order.
    """
    score = _SCORE_PER_COLUMN * narrowed.matched_columns
    if len(narrowed.value_prefixes) > 1:  # several values select more objects than one
        score -= 1
    if narrowed.low or narrowed.high is not None:
        score += _SCORE_BOUNDS
    if provides_order:
        score += _SCORE_ORDER
    if source.index is None:
        # Unlike index entries, records need no second read.
        score += _SCORE_RECORDS
    return score


def _widen_for_hashes(key_range: Range) -> Range:
    """Widen an index range whose bounds are longer than the unhashed part of an entry."""
    if max(len(key_range.prefix), len(key_range.low), len(key_range.high or b"")) <= EXACT_BYTES:
        return key_range
    high = key_range.high
    if high is not None and len(high) > EXACT_BYTES:
        high = end_of_prefix(high[:EXACT_BYTES])
    return Range(key_range.prefix[:EXACT_BYTES], key_range.low[:EXACT_BYTES], high)


def _has_entry_for_each_match(source: Source, narrowed: _Narrowed) -> bool:
    """Return True if a unique index has an entry for each object that can match.

    It has none for objects with None, so the conditions must rule None out for each nullable column.
    """
    non_null_names = {
        condition.field for condition in narrowed.enforced if not (condition.lookup == "isnull" and condition.value)
    }
    return all(not column.field.null or column.name in non_null_names for column in source.columns)


def count_presorted(source: Source, order: Order, fixed_names: set[str]) -> int:
    """Return how many leading terms of an order a source provides in one direction, ignoring its fixed columns."""
    columns = dict.fromkeys(column.name for column in source.columns if column.name not in fixed_names)
    for position, (sort, name) in enumerate(zip(order, columns, strict=False)):
        if sort.field != name or sort.descends != order[0].descends:
            return position
    return len(order)  # no two objects are equal in all columns of a source
