"""Makes sure that the values of custom fields are read only if the ORM's rules have stored them.

Releases up to 0.18.0 had other rules, unless a model set ``Meta.orm_hooks``: see ``former_values.py``. Three things tell
what they have stored from what this release has:

- Each object has a *mark*: the checksums of its custom values. Those releases keep the mark when they write the object,
  so only its checksums show which values are still the same.
- The model's *rules record* says that all objects have been converted, or that the model had none to convert.
- If the conversion has changed values, the layout has an entry too. A worker of those releases drops it with its first
  write. Lookups might miss what that worker stores, so the model is refused until it is converted again.

This module deals with the marks, and ``schema/rules_status.py`` with the other two.
"""

from typing import NamedTuple

import msgpack

from django_keyspace._utils.checksum import crc32
from django_keyspace.kv.codec.field_record import RULES_MARK, FieldRecord
from django_keyspace.kv.codec.former_values import Conversion, conversion_of, evident_conversion_of
from django_keyspace.kv.errors import ModelChanged
from django_keyspace.kv.fields import OrmFieldPlan
from django_keyspace.kv.meta_options import Options
from django_keyspace.kv.records import Data


class RulesRecord(NamedTuple):
    """The content of the rules record.

    Attributes:
        is_complete: False while ``keyspace_reindex`` changes values.
        has_changed_values: whether the two sets of rules have turned out to differ for the model.
        had_orm_hooks: whether unmarked values count as the ORM's, even after the site has removed the option.
    """

    is_complete: bool = True
    has_changed_values: bool = False
    had_orm_hooks: bool = False


class FieldRules:
    """By which rules the custom fields of one model on one alias were stored.

    Attributes:
        plans: those of the custom fields.
        record: the content of the rules record when it was last read, or None.
        converts: whether former values are converted when read, instead of being refused. ``keyspace_reindex`` sets this.
    """

    def __init__(self, meta: Options, fields: FieldRecord) -> None:
        self._meta = meta
        self._fields = fields
        self.plans = [plan for plan in meta.plans.values() if isinstance(plan, OrmFieldPlan)]
        self.record: RulesRecord | None = None
        self.converts = False

    @property
    def has_orm_hooks(self) -> bool:
        """Whether unmarked values count as stored by the ORM's rules."""
        return self._meta.orm_hooks or (self.record is not None and self.record.had_orm_hooks)

    def refusal(self) -> ModelChanged:
        """Return the error for a model whose objects have to be converted."""
        label = self._meta.label
        names = ", ".join(plan.name for plan in self.plans)
        return ModelChanged(
            f"{label} has values of custom fields ({names}) that may not follow the ORM's rules, as those of release "
            f"0.18.0 or earlier. Run manage.py keyspace_reindex {label}, first with --dry-run, which says whether the "
            "workers of such releases must be stopped."
        )

    def marked(self, data: Data) -> Data:
        """Return data with the mark which says that its custom values follow the ORM's rules."""
        checksums = [_checksum(data[plan.name]) for plan in self.plans if data.get(plan.name) is not None]
        return data | {RULES_MARK: checksums} if checksums else data

    def checked(self, data: Data) -> Data:
        """Return data that the ORM's rules can read. Raises ModelChanged for a value in a former form."""
        if self.has_orm_hooks and not self.converts:
            return data
        conversions = self.conversions(data)
        if not conversions:
            return data
        if not self.converts:
            raise self.refusal()
        return self.marked(data | {name: conversion.stored for name, conversion in conversions.items()})

    def conversions(self, data: Data) -> dict[str, Conversion]:
        """Return the new forms of an object's former values, by field. Raises ModelChanged if a field has to change."""
        conversions = {}
        for plan in self.unmarked_plans(data):
            if self.has_orm_hooks:
                conversion = evident_conversion_of(plan, data[plan.name])
            else:
                is_oldest_key = self._fields.may_be_oldest_key(plan.name, data)
                conversion = conversion_of(plan, data[plan.name], is_oldest_key)
            if conversion is not None:
                conversions[plan.name] = conversion
        return conversions

    def unmarked_plans(self, data: Data) -> list[OrmFieldPlan]:
        """Return the custom fields whose values the object's mark does not cover."""
        checksums = data.get(RULES_MARK, ())
        return [
            plan
            for plan in self.plans
            if data.get(plan.name) is not None and _checksum(data[plan.name]) not in checksums
        ]


def _checksum(stored: object) -> int:
    return crc32(msgpack.packb(stored))
