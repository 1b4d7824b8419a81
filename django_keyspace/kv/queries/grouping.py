"""Decides what a query groups by. These are the ORM's rules for ``GROUP BY`` and ``HAVING``."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from django_keyspace.kv.aggregates import Reduction, reductions_of
from django_keyspace.kv.queries.lookups import JSON_LOOKUPS, Condition, Group, NoneGuard, operands
from django_keyspace.kv.queries.resolver import Wrapper
from django_keyspace.kv.queries.terms import Column, Constant, Current, Function, Subquery, Term

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model


def keys_of(model: type[Model], term: Term) -> list[Term]:
    """Return what must be equal within a group, for a term to have one value there.

    These are its largest parts without an aggregate: ``Max("a") + F("b") / 10`` needs ``F("b") / 10``. A condition
    needs what it compares, so ``Q(b__gt=1)`` needs ``b``.
    """
    if isinstance(term, Reduction | NoneGuard) or _never_groups(term):
        return []
    if isinstance(term, Condition):
        return [Column(term.field, model._meta.plans[term.field].kind)]
    if _is_condition(term) or reductions_of([term]):
        return [key for child in term.children for key in keys_of(model, child)]
    return [term]


def keys_of_columns(model: type[Model], columns: Iterable[Term]) -> list[Term]:
    """Return the keys for the columns that are selected when an aggregate is added. Here a condition counts as a whole."""
    keys = []
    for term in columns:
        is_whole = _is_condition(term) and not reductions_of([term])
        keys += [term] if is_whole else keys_of(model, term)
    return keys


def columns_outside(model: type[Model], term: Term, selected: Collection[Term]) -> list[Term]:
    """Return the fields that a term reads, other than through the selected terms."""
    if term in selected:
        return []
    if term.children:
        return [column for child in term.children for column in columns_outside(model, child, selected)]
    return [Column(name, model._meta.plans[name].kind) for name in term.fields()]


def without_repeats(keys: Iterable[Term]) -> list[Term]:
    """Return each term and each field once."""
    unique = {key.name if isinstance(key, Column) else key: key for key in keys}
    return list(unique.values())


def required_parts(condition: Term) -> list[Term]:
    """Return conditions that must all hold. Those without an aggregate select objects, and the others groups."""
    return [part for operand in operands(condition) for part in _split(operand, is_negated=False)]


def _split(condition: Term, is_negated: bool) -> list[Term]:
    """Split ``~(a | b)`` into ``~a`` and ``~b``. Like the ORM, leave ``exclude(a | b)`` whole, since it negates an AND."""
    if isinstance(condition, Group) and reductions_of([condition]):
        negates_children = is_negated != condition.negated
        if condition.any_of == negates_children:
            return [part for child in condition.children for part in _split(child, negates_children)]
    return [Group((condition,), negated=True) if is_negated else condition]


def _is_condition(term: Term) -> bool:
    if isinstance(term, Function):
        return term.name in JSON_LOOKUPS or term.name == "xor"
    return isinstance(term, Condition | Group | Subquery)


def _never_groups(term: Term) -> bool:
    """Return True for ``Value``, ``Random`` and the time zone."""
    if isinstance(term, Current):
        return term.kind is object
    if isinstance(term, Wrapper):
        return _never_groups(term.children[0])
    return isinstance(term, Constant) or (isinstance(term, Function) and not term.children)
