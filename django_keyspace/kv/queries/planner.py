"""Lists the ways to find a query's objects: by key, a range of keys, an index, or a full scan.

A :class:`Source` is something that can be read in order: the records themselves, in key order, or the entries of an
index, ordered by its fields and then by key. Conditions narrow a source: values for its first fields, then a range for
the next one. Plans are ranked by how far they are narrowed, then by their order. The cursor makes the final choice.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from django_keyspace.exceptions import InvalidArgument
from django_keyspace.kv.fields import FieldPlan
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
from django_keyspace.operations.scan_questions import Bounds

if TYPE_CHECKING:
    from django_keyspace.kv.meta_options import Options
    from django_keyspace.kv.persistence.key_layout import Index

RANGES_MAX: Final = 1_000
"""A query reads at most this many ranges. With a longer list in ``in``, it reads one range and filters."""

_ABOVE_NONE: Final = end_of_prefix(ordered(None)) or b""
_BOUNDS: Final = frozenset({"gt", "gte", "lt", "lte", "startswith"})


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
        shared = _shared_bytes(low, high)
        prefix = low[: min(shared + 1, KEY_BYTES_MAX)]
        if high == end_of_prefix(prefix):
            return cls(prefix, low, None)
        return cls(prefix[:shared], low, high)

    @property
    def bounds(self) -> Bounds:
        """The range as a scan takes it."""
        end = end_of_prefix(self.prefix) or b""
        high = min(self.high or end, end)
        return self.low[:BOUND_BYTES_MAX], high[:BOUND_BYTES_MAX]

    def walk(self, forward: bool) -> tuple[bytes, bytes, bool | str, bool]:
        """Return ``prefix``, ``start_key``, ``skip`` and ``forward`` for a listing."""
        # A bound that is longer than any key has to be cut, and then sorts below the real one.
        if forward:
            start = self.low
            excludes_start = len(start) > KEY_BYTES_MAX
        else:
            start = self.high or b""
            excludes_start = 0 < len(start) <= KEY_BYTES_MAX
        skip = AFTER if excludes_start else False
        return self.prefix, start[:KEY_BYTES_MAX], skip, forward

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
    return Range(low[: _shared_bytes(low, high)], low, high)


def _shared_bytes(low: bytes, high: bytes) -> int:
    """Return the length of the common prefix of two keys."""
    number = 0
    for one, other in zip(low, high, strict=False):
        if one != other:
            break
        number += 1
    return number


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

    def names_through(self, wanted: Collection[str]) -> list[str]:
        """Return the names of as many leading columns as it takes to include some fields; of all, if one is missing."""
        names = [plan.name for plan in self.columns]
        for end in range(len(names)):
            leading = names[:end]
            if set(leading).issuperset(wanted):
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
        return not (self.index and self.index.unique and any(plan.field.null for plan in self.columns))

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
        used: the conditions that the keys and ranges already enforce.
        rest: the conditions that each object is tested against.
        presorted: the leading part of the wanted order, which the source provides.
        sort: the remainder of that order, which needs sorting.
        branches: for an OR, the plans whose results are merged, instead of keys and ranges.
        probes: prefixes in other indexes, under each of which a result has an entry.
        probed: how many conditions of ``rest`` the probes enforce.
    """

    source: Source
    keys: tuple[bytes, ...] | None
    ranges: tuple[Range, ...]
    forward: bool
    used: tuple[Condition, ...]
    rest: Group
    presorted: Order = ()
    sort: Order = ()
    branches: tuple[QueryPlan, ...] = ()
    probes: tuple[bytes, ...] = ()
    probed: int = 0

    def leaves(self) -> list[QueryPlan]:
        """Return the plan itself, or the branches of a union, each with the union's further conditions."""
        leaves = [leaf for branch in self.branches for leaf in branch.leaves()]
        return [leaf._replace(rest=joined(leaf.rest, self.rest)) for leaf in leaves] or [self]

    def bounds(self) -> list[Bounds]:
        """Return all ranges that the plan reads, as a scan takes them."""
        bounds = [each.bounds for each in self.ranges]
        for branch in self.branches:
            bounds += branch.bounds()
        return sorted(bounds)

    @property
    def lookups(self) -> int:
        """The number of keys that the plan looks up besides."""
        return len(self.keys or ()) + sum(branch.lookups for branch in self.branches)

    @property
    def uses_index(self) -> bool:
        """Whether the plan reads anything but the records in the order of their keys."""
        return bool(self.branches) or self.source.index is not None

    @property
    def is_ordered(self) -> bool:
        """Whether the source has the wanted order, or its beginning."""
        return bool(self.presorted) or not self.sort

    @property
    def is_decided(self) -> bool:
        """Whether keys alone tell which objects match."""
        return len(self.rest.children) == self.probed and all(branch.is_decided for branch in self.branches)

    @property
    def is_narrowed(self) -> bool:
        """Whether the plan reads only a part of its source."""
        return bool(self.used) or not self.ranges

    @property
    def is_exact(self) -> bool:
        """Whether the plan reads ranges in which every key is a result."""
        return bool(self.ranges) and not self.rest.children

    @property
    def is_scan(self) -> bool:
        """Return True if the plan reads objects that the conditions then drop."""
        return not self.is_narrowed and bool(self.rest.children)

    def __str__(self) -> str:
        if self.branches:
            parts = ["union of " + " and ".join(f"[{branch}]" for branch in self.branches)]
        elif self.keys is not None:
            number = len(self.keys)
            parts = [f"{number:,} {'key' if number == 1 else 'keys'} of the {self.source}" if number else "nothing"]
        elif not self.ranges:
            parts = ["nothing"]
        else:
            direction = "" if self.forward else ", backwards"
            parts = [f"{self._describe_ranges()} of the {self.source}{direction}"]
        if self.used:
            parts.append("by " + " and ".join(map(str, self.used)))
        if self.rest.children:
            parts.append(f"filter {self.rest}")
        if self.sort:
            parts.append(f"sort {'ties ' if self.presorted else ''}by {', '.join(map(str, self.sort))}")
        return "; ".join(parts)

    def _describe_ranges(self) -> str:
        if len(self.ranges) > 1:
            return f"{len(self.ranges):,} ranges"
        if self.is_scan:
            return "scan"
        return "range" if self.used else "all"


def total_order(meta: Options, where: Term, order: Order) -> Order:
    """Extend an order so that it has no ties, which keeps pages consistent whichever plan reads them.

    If an index has the order, ties come in the index's order. Otherwise they come in the order of the key.
    """
    single = fixed_fields(operands(where))
    needed = _needed(meta, order, single)
    tie_breakers = meta.key_plans
    descends = False
    best_fit = (-1, 0)
    for source in sources(meta, meta.indexes) if needed else ():
        # Prefer the source with the most fields that the query fixes, and then the one with the fewest fields.
        fixed_columns = sum(plan.name in single for plan in source.columns)
        fit = fixed_columns, -len(source.columns)
        if fit > best_fit and presorted(source, needed, single) == len(needed):
            tie_breakers = source.columns + meta.key_plans
            descends = needed[0].descends
            best_fit = fit
    return order + tuple(Sort(Column(plan.name, plan.kind), descends) for plan in tie_breakers)


def make_plans(meta: Options, where: Term, order: Order, ready: Collection[str]) -> list[QueryPlan]:
    """Return the plans that are worth considering, the most promising first.

    Arguments:
        order: empty for any order.
        ready: names of the indexes that have every object.
    """
    records, *indexes = sources(meta, ready)
    if is_impossible(where):
        return [QueryPlan(records, (), (), True, (), EVERYTHING)]
    required = operands(where)
    by_field: dict[str, list[Condition]] = {}
    for child in required:
        if isinstance(child, Condition):
            by_field.setdefault(child.field, []).append(child)
    single = fixed_fields(required)
    needed = _needed(meta, order, single)
    useful = {*by_field, needed[0].field} if needed else by_field
    ranked: list[_Ranked] = []
    usable = [each for each in indexes if each.columns[0].name in useful]
    is_key_useful = records.columns[0].name in useful
    for source in (records, *usable) if is_key_useful else (*usable, records):
        if source is records and any(plan.used for _, plan in ranked):
            break  # a scan in no useful order cannot beat a narrowed index
        candidate = _candidate(source, required, by_field, needed, single)
        if candidate is None:
            continue
        keys = candidate.plan.keys
        if keys is not None and len(keys) <= _FEW_KEYS:  # no other plan is worth a comparison
            return [candidate.plan]
        ranked.append(candidate)
    for child in required:
        if branches := _branches_of(meta, child, ready):
            rest = Group(tuple(other for other in required if other is not child))
            sort = needed or total_order(meta, where, ())
            union = QueryPlan(records, None, (), True, (), rest, sort=sort, branches=_merged(branches))
            # A union of many branches ranks high, since any other plan would test each object against each branch.
            score = _DIRECT_UNIQUE if len(branches) > _FEW_KEYS else 0
            ranked.append(_Ranked(score, union))
    ranked.sort(key=lambda candidate: -candidate.score)
    return [_with_probes(plan, indexes, by_field, single) for _, plan in ranked]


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
    plan: QueryPlan, indexes: list[Source], by_field: dict[str, list[Condition]], single: set[str]
) -> QueryPlan:
    """Let a plan look its objects up in the indexes for whose fields the query has one value each."""
    undecided = list(plan.rest.children)
    if not plan.source.index or not plan.ranges or not undecided:  # only a walk through an index probes
        return plan
    probes = []
    for source in indexes:
        index = source.index
        # The entries of a unique index do not end with their objects' keys, so a prefix cannot find them.
        if index is None or index.unique or not single.issuperset(index.field_names):
            continue
        narrowed = _narrow(Source(index, index.prefix, index.plans), by_field, beginnings_max=1)
        decides_something = not set(narrowed.used).isdisjoint(undecided)
        if narrowed.columns < len(index.plans) or not decides_something:
            continue
        prefix = index.prefix + narrowed.beginnings[0]
        if len(prefix) < EXACT_BYTES:  # a hash may have replaced the end of a longer one
            probes.append(prefix)
            undecided = [each for each in undecided if each not in narrowed.used]
    if not probes:
        return plan
    probed = len(plan.rest.children) - len(undecided)
    return plan._replace(probes=tuple(probes), probed=probed)


def _merged(branches: Iterable[QueryPlan]) -> tuple[QueryPlan, ...]:
    """Merge the branches that only look up keys in one source. The merged keys have no order.

    This saves the paged reader a call for each branch. A scan sends all branches in one question, and fewer parts keep
    that question within its limit.
    """
    lookups: dict[bytes, list[QueryPlan]] = {}
    others = []
    for plan in branches:
        if plan.keys is None or plan.rest.children:
            others.append(plan)
        else:
            lookups.setdefault(plan.source.prefix, []).append(plan)
    for same in lookups.values():
        keys = {key for plan in same for key in plan.keys or ()}
        # `used` must be empty, or Listing._note_branches would test every key against the condition of the first branch.
        others.append(same[0]._replace(keys=tuple(keys), used=()))
    return tuple(others)


def fixed_fields(required: list[Term]) -> set[str]:
    """Return the fields for which some conditions allow only one value."""
    return {child.field for child in required if isinstance(child, Condition) and _is_single(child)}


def _needed(meta: Options, order: Order, single: set[str]) -> Order:
    """Return an order without the terms that cannot change it."""
    needed = []
    known = set(single)
    for sort in order:
        if known.issuperset(meta.key_names):
            break
        if sort.field not in known:
            needed.append(sort)
            known.add(sort.field or "")
    return tuple(needed)


def sources(meta: Options, ready: Collection[str]) -> Iterable[Source]:
    """Yield the records, and then the indexes that are ready."""
    key_plans = meta.key_plans
    yield Source(None, meta.record_prefix, key_plans)
    for name, index in meta.indexes.items():
        if name in ready:
            # Key fields that repeat index fields do not affect the order, but are still part of the entry.
            yield Source(index, index.prefix, index.plans if index.unique else index.plans + key_plans)


def _is_single(condition: Condition) -> bool:
    return condition.lookup == "exact" or (condition.lookup == "isnull" and condition.value)


# ------------------------------------------------------------------------------------------------- narrowing


class _Narrowed(NamedTuple):
    """A source narrowed by conditions: the prefixes of its keys, and the bounds of the next field."""

    beginnings: list[bytes]
    columns: int
    low: bytes
    high: bytes | None
    used: list[Condition]


def _narrow(source: Source, by_field: dict[str, list[Condition]], beginnings_max: int) -> _Narrowed:
    """Narrow a source by values for as many leading fields as possible, and then by bounds for the next one."""
    beginnings = [b""]
    used: list[Condition] = []
    for number, plan in enumerate(source.columns):
        conditions = by_field.get(plan.name, [])
        condition = min(
            (condition for condition in conditions if _is_single(condition) or condition.lookup == "in"),
            key=lambda condition: condition.lookup == "in",
            default=None,
        )
        values = _values_of(condition) if condition is not None else None
        are_too_many = values is not None and len(values) * len(beginnings) > beginnings_max
        if condition is None or values is None or are_too_many:
            low, high, bounds = _bounds_of(plan, conditions)
            return _Narrowed(beginnings, number, low, high, used + bounds)
        beginnings = [beginning + value for beginning in beginnings for value in values]
        used.append(condition)
    return _Narrowed(beginnings, len(source.columns), b"", None, used)


def _values_of(condition: Condition) -> list[bytes] | None:
    """Return the encoded values that a condition allows, sorted; None if they have no order."""
    wanted = {"exact": (condition.value,), "isnull": (None,)}.get(condition.lookup, condition.value)
    try:
        return sorted({ordered(value) for value in wanted})
    except InvalidArgument:
        return None


def _bounds_of(plan: FieldPlan, conditions: list[Condition]) -> tuple[bytes, bytes | None, list[Condition]]:
    """Return ``(low, high, conditions)`` for one field: its bounds, if any, and the conditions that they enforce."""
    low = b""
    high: bytes | None = None
    used: list[Condition] = []
    for condition in conditions:
        if condition.lookup in _BOUNDS and (condition.lookup != "startswith" or plan.kind is str):
            try:
                least, above = _bounds(condition)
            except InvalidArgument:
                continue
        elif condition.lookup == "isnull" and not condition.value:
            least, above = _ABOVE_NONE, None
        else:
            continue
        used.append(condition)
        low = max(low, least)
        if above is not None:
            high = above if high is None else min(high, above)
    return low, high, used


def _bounds(condition: Condition) -> tuple[bytes, bytes | None]:
    value = condition.value
    if condition.lookup == "gt":
        return end_of_prefix(ordered(value)) or b"", None
    if condition.lookup == "gte":
        return ordered(value), None
    if condition.lookup == "lt":
        return _ABOVE_NONE, ordered(value)
    if condition.lookup == "lte":
        return _ABOVE_NONE, end_of_prefix(ordered(value))
    beginning = ordered_beginning(value)
    return beginning, end_of_prefix(beginning)


# ------------------------------------------------------------------------------------------------- choosing

_FEW_KEYS: Final = 20
# The scores of plans. Looking up single keys beats any walk.
_DIRECT: Final = 1_000
_DIRECT_UNIQUE: Final = 900
_PER_COLUMN: Final = 10
# Bounds score higher than records in the right order: a range reads some objects, and a scan reads all of them.
_FOR_BOUNDS: Final = 6
_FOR_ORDER: Final = 3
_FOR_RECORDS: Final = 2


class _Ranked(NamedTuple):
    score: int
    plan: QueryPlan


def _candidate(
    source: Source, required: list[Term], by_field: dict[str, list[Condition]], needed: Order, single: set[str]
) -> _Ranked | None:
    """Return the plan for one source, or None if some object might have no entry in it."""
    narrowed = _narrow(source, by_field, BATCH_OPERATIONS_MAX)
    is_unique = source.index is None or source.index.unique
    is_direct = is_unique and narrowed.columns == len(source.columns)
    if not is_direct and len(narrowed.beginnings) > RANGES_MAX:  # a query may look up more keys than it may walk ranges
        narrowed = _narrow(source, by_field, RANGES_MAX)
    if source.index is not None and source.index.unique and not _is_complete(source, narrowed):
        return None

    used = tuple(narrowed.used)
    enforced = set(used)
    rest = Group(tuple(child for child in required if child not in enforced))
    provided = presorted(source, needed, single)
    is_backwards = provided > 0 and needed[0].descends
    plan = QueryPlan(source, None, (), not is_backwards, used, rest, needed[:provided], needed[provided:])
    beginnings = [source.prefix + beginning for beginning in narrowed.beginnings]
    if is_backwards:
        beginnings.reverse()

    if is_direct:
        if source.index is None:  # no record has a key above the length limit
            keys = tuple(beginning for beginning in beginnings if len(beginning) <= KEY_BYTES_MAX)
            return _Ranked(_DIRECT, plan._replace(keys=keys))
        entries = tuple(map(short_entry, beginnings))
        return _Ranked(_DIRECT_UNIQUE, plan._replace(keys=entries))

    walked = _ranges_after(beginnings, narrowed.low, narrowed.high)
    if source.index is None:
        ranges = tuple(wanted for wanted in walked if len(wanted.prefix) <= KEY_BYTES_MAX)
    else:
        ranges = tuple(dict.fromkeys(map(_exact, walked)))
        if ranges != tuple(walked):  # wider than the conditions, so each object has to be tested against all of them
            plan = plan._replace(rest=Group(tuple(required)))
    has_the_order = bool(needed) and not plan.sort
    return _Ranked(_score(source, narrowed, has_the_order), plan._replace(ranges=ranges))


def _ranges_after(beginnings: list[bytes], low: bytes, high: bytes | None) -> list[Range]:
    """Return, for each prefix, the range in which the next field lies between two bounds."""
    if low and high is not None and low >= high:  # the bounds contradict each other
        return []
    ranges = []
    for start in beginnings:
        end = None if high is None else start + high
        ranges.append(make_range(start, start + low, end))
    return ranges


def _score(source: Source, narrowed: _Narrowed, has_the_order: bool) -> int:
    """Return how promising a walk through a narrowed source is."""
    score = _PER_COLUMN * narrowed.columns
    if len(narrowed.beginnings) > 1:  # several values select more objects than one
        score -= 1
    if narrowed.low or narrowed.high is not None:
        score += _FOR_BOUNDS
    if has_the_order:
        score += _FOR_ORDER
    if source.index is None:
        score += _FOR_RECORDS
    return score


def _exact(wanted: Range) -> Range:
    """Widen an index range whose bounds are longer than the unhashed part of an entry."""
    if max(len(wanted.prefix), len(wanted.low), len(wanted.high or b"")) <= EXACT_BYTES:
        return wanted
    high = wanted.high
    if high is not None and len(high) > EXACT_BYTES:
        high = end_of_prefix(high[:EXACT_BYTES])
    return Range(wanted.prefix[:EXACT_BYTES], wanted.low[:EXACT_BYTES], high)


def _is_complete(source: Source, narrowed: _Narrowed) -> bool:
    """Return True if a unique index has an entry for each object that passes. It has none for objects with None."""
    asked = {condition.field for condition in narrowed.used if not (condition.lookup == "isnull" and condition.value)}
    return all(not plan.field.null or plan.name in asked for plan in source.columns)


def presorted(source: Source, needed: Order, single: set[str]) -> int:
    """Return how many terms of an order follow from reading a source in one direction."""
    columns = dict.fromkeys(plan.name for plan in source.columns if plan.name not in single)
    for number, (sort, name) in enumerate(zip(needed, columns, strict=False)):
        if sort.field != name or sort.descends != needed[0].descends:
            return number
    return len(needed)  # no two objects are equal in all columns of a source
