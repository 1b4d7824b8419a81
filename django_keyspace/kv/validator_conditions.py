"""Lets REST framework validate a unique constraint that has a condition. Like ``django_internals.py``, it uses private names."""

import copy
from collections.abc import Mapping
from typing import Any, NamedTuple

from django.db import models


class ValidatorCondition(models.Q):
    """The condition of a unique constraint in ``_meta.constraints``, where REST framework finds it.

    Its validator runs ``(condition & Exists(queryset.filter(condition))).check(values)``, which would need SQL. With this
    class, the same expression asks the store.
    """

    def __and__(self, other: Any) -> Any:
        if isinstance(other, models.Exists) and isinstance(other.query, ValidatorQuery):
            return _ValidatorCheck(self, other.query.query)
        return super().__and__(other)


class ValidatorQuery:
    """Stands for a key-value query inside ``Exists()``."""

    def __init__(self, query: object) -> None:
        self.query = query

    def exists(self) -> ValidatorQuery:
        return self


class _ValidatorCheck(NamedTuple):
    condition: ValidatorCondition
    query: Any

    def check(self, against: Mapping[str, object], using: object = None) -> bool:
        """Return whether some values meet the condition, and the query has a result."""
        meta = self.query.model._meta
        constraint = next(each for each in meta.enforced_constraints if each.declared.condition == self.condition)
        data = {}
        for plan in constraint.condition.plans:
            value = against[plan.name]
            data[plan.name] = None if value is None else plan.stored(value)
        return bool(constraint.condition.evaluate(data) and meta.base_manager.all()._with(self.query).exists())


def with_validator_condition(constraint: Any) -> Any:
    """Return a copy of a constraint. If it is unique under a condition, that becomes a :class:`ValidatorCondition`."""
    other = copy.copy(constraint)
    if isinstance(constraint, models.UniqueConstraint) and constraint.condition:
        other.condition = ValidatorCondition(constraint.condition)
    return other
