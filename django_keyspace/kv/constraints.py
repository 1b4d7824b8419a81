"""``Meta.constraints``: Django's ``CheckConstraint`` and ``UniqueConstraint``, as indexes.

A unique constraint with a condition is a unique index that has entries only for the objects that meet the condition. A
check is an index without entries. So the schema records for both whether all stored objects have been verified, and
``keyspace_reindex`` does that. Their names have a digest of the condition: another condition is another index.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from django.db import models
from django.utils.functional import Promise
from django.utils.translation import override

from django_keyspace._utils.quoting import shown
from django_keyspace.exceptions import ConfigurationError, InvalidArgument
from django_keyspace.kv.aggregates import Reduction
from django_keyspace.kv.errors import CheckViolation
from django_keyspace.kv.fields import FieldPlan
from django_keyspace.kv.key_layout import Index
from django_keyspace.kv.queries import functions
from django_keyspace.kv.queries.limits import resolved
from django_keyspace.kv.queries.resolver import Resolver
from django_keyspace.kv.queries.terms import Current, Function, Subquery, Term, fields_of
from django_keyspace.kv.validator_conditions import ValidatorCondition, with_validator_condition

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model

_ARGUMENTS: Final = frozenset({"fields", "name", "condition", "violation_error_message", "violation_error_code"})
_DIGEST_BYTES: Final = 8
_UNSTABLE_FUNCTIONS: Final = frozenset({"Random", *functions.DATE_PARTS, *functions.TIME_PARTS})


class Condition:
    """The condition of a constraint.

    Attributes:
        plans: those of the fields that it reads.
        digest: equal for equal conditions, in every process.
    """

    def __init__(self, model: type[Model], constraint: Any) -> None:
        subject = f"{model._meta.label}.Meta.constraints: the condition of {constraint.name!r}"
        try:
            # Without ``filters``, the resolver keeps unknown apart from false, as SQL does.
            self._term = resolved(Resolver(model).condition, constraint.condition)
        except InvalidArgument as error:
            raise ConfigurationError(f"{subject} cannot be used. {error}") from error
        if any(map(_is_unstable, _all_terms(self._term))):
            raise ConfigurationError(
                f"{subject} cannot use Now(), Random(), parts of dates, subqueries or aggregates, whose results may "
                "change while the object does not. Store such a value in a field of its own in save()."
            )
        self.plans = tuple(model._meta.plans[name] for name in fields_of([self._term]))
        with override(None):  # lazy text must not depend on the process's language
            description = _canonical(constraint.condition)
        self.digest = blake2b(description.encode(errors="backslashreplace"), digest_size=_DIGEST_BYTES).hexdigest()

    def evaluate(self, data: Mapping[str, Any]) -> bool | None:
        """Return whether an object's stored values meet the condition, or None if that is unknown."""
        result = self._term.evaluate({plan.name: plan.column(data[plan.name]) for plan in self.plans})
        return None if result is None else bool(result)


def _all_terms(term: Term) -> Iterator[Term]:
    yield term
    for child in term.children:
        yield from _all_terms(child)


def _is_unstable(term: Term) -> bool:
    if isinstance(term, Function):
        return term.name in _UNSTABLE_FUNCTIONS
    return isinstance(term, Current | Subquery | Reduction)


def _canonical(item: Any) -> str:
    """Describe a condition, or a part of one, by text that depends neither on hash order nor on memory addresses."""
    match item:
        case enum.Enum():
            return _canonical(item.value)
        case Promise():
            return repr(str(item))
        # A list of choices may have been made from a set.
        case (str() as keyword, list() | tuple() | set() | frozenset() as values) if keyword.endswith("__in"):
            return f"[{keyword!r}, {_unordered(values)}]"
        case set() | frozenset():
            return _unordered(item)
        case list() | tuple():
            return f"[{', '.join(map(_canonical, item))}]"
        case dict():
            return f"dict({_unordered(item.items())})"
        case ValidatorCondition():  # its one child is the declared condition
            return _canonical(item.children[0])
        case models.Field():
            return type(item).__name__
        case type():
            return item.__name__
    if hasattr(item, "deconstruct"):
        _, arguments, keywords = item.deconstruct()
        return f"{type(item).__name__}({_canonical(arguments)}, {_canonical(keywords)})"
    if repr(item) == object.__repr__(item):  # that has the address
        return f"{type(item).__name__}({_canonical(getattr(item, '__dict__', {}))})"
    return repr(item)


def _unordered(items: Iterable[Any]) -> str:
    return "{" + ", ".join(sorted(map(_canonical, items))) + "}"


class ConditionalIndex(Index):
    """A unique index of the objects for which a condition is true. Queries cannot use it, since it lacks the others."""

    __slots__ = ("condition",)

    def __init__(self, prefix: str, plans: Sequence[FieldPlan], condition: Condition, constraint_name: str) -> None:
        super().__init__(prefix, plans, unique=True, qualifier=f" if {condition.digest}")
        self.condition = condition
        self.title = f"the constraint {constraint_name}"
        # A change of the condition's fields may add or remove the entry.
        self.values_of = itemgetter(*self.field_names, *(plan.name for plan in condition.plans))

    def entry(self, values: Mapping[str, Any], key_bytes: bytes) -> bytes | None:
        return super().entry(values, key_bytes) if self.condition.evaluate(values) else None

    def entries(self, objects_data: Sequence[Mapping[str, Any]], keys: Sequence[bytes]) -> list[bytes]:
        return list(filter(None, map(self.entry, objects_data, keys)))


class Check(Index):
    """A ``CheckConstraint``, as an index that has no entries."""

    __slots__ = ("_constraint_name", "condition")

    def __init__(self, prefix: str, condition: Condition, constraint_name: str) -> None:
        super().__init__(prefix, (), unique=False, qualifier=f"check {condition.digest}")
        self.condition = condition
        self.title = f"the constraint {constraint_name}"
        self._constraint_name = constraint_name

    def entry(self, values: Mapping[str, Any], key_bytes: bytes) -> None:
        return None

    def entries(self, objects_data: Sequence[Mapping[str, Any]], keys: Sequence[bytes]) -> list[bytes]:
        return []

    def is_violated_by(self, data: Mapping[str, Any]) -> bool:
        """Return whether the condition is false for an object. As in SQL, an unknown result passes."""
        return self.condition.evaluate(data) is False

    def violation(self, label: str, data: Mapping[str, Any]) -> CheckViolation:
        """Return the error for an object of the model ``label`` that violates the check."""
        values = ", ".join(f"{plan.name}={data[plan.name]!r:.80}" for plan in self.condition.plans)
        message = f"A {label} with {values} violates {self.title}. Choose other values."
        return CheckViolation(message, self._constraint_name)


class Constraint(NamedTuple):
    """One item of ``Meta.constraints``.

    Attributes:
        declared: Django's object, with its final name.
        field_names: the unique fields; empty for a check.
        condition: None for a plain unique constraint.
        index_name: the name of the index that enforces it.
    """

    declared: Any
    field_names: tuple[str, ...]
    condition: Condition | None
    index_name: str

    @property
    def has_own_message(self) -> bool:
        """Whether it was given a ``violation_error_message``."""
        return bool(self.declared.violation_error_message != self.declared.default_violation_error_message)


def declared_constraints(label: str, items: Sequence[Any], app_label: str, model_name: str) -> list[Any]:
    """Return copies of a model's constraints, with the placeholders in their names filled in.

    Raises:
        ConfigurationError: an item is of another class, or has an argument that only a database can serve.
    """
    constraints = []
    for item in items:
        if type(item) not in (models.CheckConstraint, models.UniqueConstraint):
            raise ConfigurationError(
                f"{label}.Meta.constraints takes only CheckConstraint and UniqueConstraint, not {shown(item, 80)}."
            )
        _, expressions, arguments = item.deconstruct()
        unsupported = sorted(arguments.keys() - _ARGUMENTS)
        if expressions:
            unsupported.insert(0, "expressions")
        if unsupported:
            raise ConfigurationError(
                f"{label}.Meta.constraints: the {type(item).__name__} {item.name!r} cannot have "
                f"{' or '.join(unsupported)}. To use a computed value, store it in a field of its own in save()."
            )
        constraint = with_validator_condition(item)
        constraint.name %= {"app_label": app_label.lower(), "class": model_name}
        constraints.append(constraint)
    return constraints


def make_constraint(model: type[Model], declared: Any, plans: Sequence[FieldPlan]) -> tuple[Constraint, Index]:
    """Return a constraint and the index that enforces it. ``plans`` are those of its unique fields."""
    prefix = model._meta.prefix
    condition = Condition(model, declared) if declared.condition or not plans else None
    index: Index
    if condition is None:
        index = Index(prefix, plans, unique=True)
    elif plans:
        index = ConditionalIndex(prefix, plans, condition, declared.name)
    else:
        index = Check(prefix, condition, declared.name)
    return Constraint(declared, index.field_names, condition, index.name), index
