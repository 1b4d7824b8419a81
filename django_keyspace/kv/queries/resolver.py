"""Translates names, lookups, ``Q`` objects and expressions into terms.

Anything unknown raises an error that names it.
"""

from __future__ import annotations

import datetime
import math
import operator
import re
import uuid
from collections.abc import Iterable, Mapping, Sequence
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from django.db import models
from django.db.models import Q
from django.db.models import functions as db
from django.utils import timezone
from django.utils.functional import Promise

from django_keyspace._utils.quoting import shown
from django_keyspace._utils.real_dates import REAL
from django_keyspace.kv import aggregates, django_internals, expressions
from django_keyspace.kv.aggregates import Reduction, reductions_of
from django_keyspace.kv.errors import QueryError
from django_keyspace.kv.expressions import is_expression
from django_keyspace.kv.fields import STOCK_PLANS, Computed, FieldPlan, make_plan
from django_keyspace.kv.queries import functions, limits
from django_keyspace.kv.queries.functions import DATES, common_kind
from django_keyspace.kv.queries.lookups import (
    COMPARISONS,
    JSON_LOOKUPS,
    LOOKUPS,
    NOTHING,
    SEPARATOR,
    TEXT_LOOKUPS,
    Condition,
    Group,
    ValueSet,
    joined,
)
from django_keyspace.kv.queries.terms import (
    NUMBERS,
    Choice,
    Column,
    Constant,
    Current,
    Function,
    Json,
    Sort,
    Subquery,
    Term,
)

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model

_ROUNDING: Final = {"gt": math.floor, "lte": math.floor, "gte": math.ceil, "lt": math.ceil}
"""For a fraction as a bound of integers: ``n > 1.5`` is ``n > 1``, and ``n >= 1.5`` is ``n >= 2``."""
_KEEP_FIELD: Final = frozenset(
    {"Coalesce", "NullIf", "Greatest", "Least"}
    | {"Abs", "Ceil", "Floor", "Round", "Sign"}
    | {"Lower", "Upper", "Trim", "LTrim", "RTrim", "Concat", "Replace", "Reverse"}
)
"""The functions whose result has the field of their first argument."""
_FIELDS_WITH_OPTIONS: Final = (models.DecimalField, models.JSONField, models.GenericIPAddressField)
"""Django's fields that convert an operand in their own way, such as by ``max_digits`` or an ``encoder``."""


class Declared(Function):
    """An expression whose ``output_field`` converts values in its own way, or (without a plan) replaces such a field."""

    def __init__(self, plan: FieldPlan | None, term: Term) -> None:
        super().__init__("output", partial(functions.cast, object), term.kind, term)
        self.plan = plan


class Resolver:
    """Resolves what a query or a write refers to.

    Arguments:
        model: the model whose fields the names refer to.
        annotations: further names.
        filters: whether conditions only select rows, so that unknown and false need not differ. The planner can use
            such conditions.
        saves: the result is written to a field, so that ``Value`` is converted for saving.
    """

    def __init__(
        self,
        model: type[Model],
        annotations: Mapping[str, Term] | None = None,
        filters: bool = False,
        saves: bool = False,
    ) -> None:
        self.model = model
        self.annotations = annotations or {}
        self.filters = filters
        self.saves = saves

    # ------------------------------------------------------------------------------------------- names

    def reference(self, path: str) -> Term:
        """Resolve a field or an annotation, with transforms: ``joined__year``."""
        return self._transformed(*self._split(path))

    def _split(self, path: str) -> tuple[Term, list[str]]:
        parts = path.split(SEPARATOR)
        for length in range(1, len(parts) + 1):
            if (name := SEPARATOR.join(parts[:length])) in self.annotations:
                return self.annotations[name], parts[length:]
        plan = self.model._meta.plan_of(parts[0])
        return Column(plan.name, plan.kind), parts[1:]

    def _plan(self, term: Term) -> FieldPlan:
        """Return the plan that has a term's lookups, and converts the values that it is compared with."""
        if isinstance(term, Column):
            return self.model._meta.plans[term.name]
        return self._output_plan(term) or STOCK_PLANS[_output_kind(term)]

    def _transformed(self, term: Term, names: Sequence[str]) -> Term:
        for name in names:
            field = self._plan(term).field
            transform = field.get_transform(name)
            if transform is None:
                raise QueryError(
                    f"{self.model._meta.label}.{term} ({type(field).__name__}) has no lookup {name!r:.80}. "
                    f"Choices are: {', '.join(sorted(field.get_lookups()))}."
                )
            term = self.term(transform(models.Value(term)))
        return term

    def output(self, term: Term) -> Term:
        """Return a term for the value that users see, after a custom field's ``from_db_value``."""
        plan = self._output_plan(term)
        if term.kind is Json and _is_key(term):
            plan = None  # from_db_value() could not tell a part of a document from a whole one
        if plan is not None and plan.is_custom:
            return Function("load", plan.from_column, object, _without_json_null(term), strict=False)
        if term.kind is Json:
            return _without_json_null(term)
        return _converted(term, _output_kind(term))

    def _output_plan(self, term: Term) -> FieldPlan | None:
        """Return the plan of the ORM's ``output_field`` for a term, if that field converts values in its own way."""
        if isinstance(term, Declared):
            return term.plan
        if isinstance(term, Column):
            plan = self._plan(term)
            return plan if _has_own_conversion(plan) else None
        for source in _field_sources(term):
            if not isinstance(source, Constant) or source.value is not None:  # a plain None has no field
                return self._output_plan(source)
        return None

    def sort(self, item: Any) -> Sort:
        """Resolve an argument of ``order_by``."""
        if isinstance(item, str):
            term = self.term(db.Random()) if item == "?" else self.reference(item.removeprefix("-").removeprefix("+"))
            sort = Sort(term, item.startswith("-"))
        elif type(item) is models.OrderBy:
            none_is_greatest = item.nulls_first if item.descending else item.nulls_last
            sort = Sort(self.term(item.expression), item.descending, bool(none_is_greatest))
        elif is_expression(item):
            sort = Sort(self.term(item))
        else:
            raise QueryError(f"order_by() takes names of fields and expressions, not {item!r:.80}.")
        if isinstance(sort.term, Column) and not self._plan(sort.term).field.null:
            return Sort(sort.term, sort.descends)
        return sort

    def assignment(self, plan: FieldPlan, expression: object) -> Term:
        """Resolve an expression that is assigned to a field. The term gives an argument for ``plan.stored``."""
        term = limits.resolved(Resolver(self.model, self.annotations, saves=True).term, expression)
        if reductions_of([term]):
            raise QueryError(f"{plan.label} cannot be set to the aggregate {expression!r:.80}.")
        if isinstance(expression, expressions.Expression):
            return self.output(term)
        return Function("assign", partial(_assigned, plan), object, term)

    # ------------------------------------------------------------------------------------------- expressions

    def term(self, item: Any) -> Term:
        """Resolve an expression or a plain value."""
        if isinstance(item, Term):
            return item
        if type(item) in (models.F, expressions.F):
            return self.reference(item.name)
        if isinstance(item, Q):
            return Resolver(self.model, self.annotations).condition(item)
        if isinstance(item, aggregates.Aggregate):
            return Reduction(item, Constant(1, int) if item.field == aggregates.ANY else self.reference(item.field))
        if isinstance(item, expressions.Expression):
            names = list(item.names())
            columns = [self.output(self.reference(name)) for name in names]
            return Function(repr(item), partial(_evaluate, item, names), object, *columns, strict=False)
        if not is_expression(item):
            item = str(item) if isinstance(item, Promise) else item
            kind = next((base for base in type(item).__mro__ if base in STOCK_PLANS), object)
            return Constant(STOCK_PLANS[kind].prepared(item), Json if isinstance(item, dict | list) else kind)
        node = django_internals.node_of(item)
        if node.output_field is None:
            return self._composed(item, node, None)
        return self._with_output_field(item, node, make_plan(node.output_field, self.model._meta.orm_hooks))

    def _with_output_field(self, item: Any, node: django_internals.Node, plan: FieldPlan) -> Term:
        """Resolve an expression that names its ``output_field``."""
        if node.role == "value" and not is_expression(item.value):
            term: Term = Constant(self._column_value(plan, item.value), plan.kind)
        elif node.role == "cast":
            term = _cast(self._composed(item, node, plan), plan)
        else:
            term = _with_output_kind(self._composed(item, node, plan), plan.kind)
        if _has_own_conversion(plan):
            return Declared(plan, term)
        return term if self._output_plan(term) is None else Declared(None, term)

    def _column_value(self, plan: FieldPlan, value: object) -> object:
        """Convert the argument of ``Value`` by its field."""
        if value is None and plan.kind is Json and not self.saves:
            return Json.NULL
        if value is not None and self.saves and plan.is_custom:
            return plan.column(plan.stored(value))
        return plan.prepared(value)

    def _composed(self, item: Any, node: django_internals.Node, plan: FieldPlan | None) -> Term:
        if node.role == "lookup":
            return self._lookup(item, node.name)
        parts = [self.term(source) for source in node.sources]
        declared = None if plan is None else plan.kind
        match node.role:
            case "wrapper" if isinstance(node.sources[0], Q):
                return Declared(None, parts[0])  # a query groups by its result, and not by the fields in it
            case "value" | "wrapper" | "cast":
                return parts[0]
            case "not":
                return Group((_boolean(parts[0]),), negated=True)
            case "operator":
                return _combined(node.name, *parts)
            case "case":
                kind = _working_kind(item, [*parts[1::2], parts[-1]], declared)
                parts[1::2] = [_converted(part, kind) for part in parts[1::2]]
                return Choice(kind, *parts[:-1], _converted(parts[-1], kind))
            case "key" | "key text":
                member = Function(f"key {node.name}", partial(functions.json_item, node.name), Json, parts[0])
                return member if node.role == "key" else _without_json_null(member)
            case "extract" | "trunc":
                return _date_function(node, parts[0], item.tzinfo, declared)
            case "now":
                return Current(functions.now, REAL.datetime)
            case "aggregate":
                return self._aggregate(item, node.name, parts, plan)
        if node.function in functions.FUNCTIONS:
            return _called(node.function, parts, declared)
        raise django_internals.unsupported(item)

    def _lookup(self, item: Any, name: str) -> Term:
        """Resolve a lookup that is used as an expression, such as ``GreaterThan``."""
        left = self.term(item.lhs)
        if not is_expression(item.rhs) and self._plan(left).is_custom:
            left = Declared(None, left)  # its constructor has already passed the value to get_prep_value()
        return Resolver(self.model, self.annotations)._compared(left, name, item.rhs)

    def _aggregate(self, item: Any, name: str, parts: list[Term], plan: FieldPlan | None) -> Term:
        value, condition, default = parts
        if item.filter is not None:
            value = Choice(value.kind, _boolean(condition), value, Constant(None))
        total = Reduction(aggregates.BY_NAME[name](str(value), distinct=item.distinct), value)
        if item.default is None:
            return total
        if not is_expression(item.default):
            plan = plan or self._plan(total)
            default = Constant(plan.prepared(item.default), plan.kind)
        if not {total.kind, default.kind} <= {*NUMBERS}:
            default = _converted(default, total.kind)
        return _called(db.Coalesce, [total, default])

    # ------------------------------------------------------------------------------------------- conditions

    def condition(self, item: Any, negated: bool = False) -> Term:
        """Resolve a ``Q`` object, a pair of a keyword and its value, or a boolean expression."""
        if isinstance(item, tuple | list) and len(item) == 2:
            return self._keyword(item[0], item[1], negated)
        if not isinstance(item, Q):
            if not is_expression(item):
                raise QueryError(f"A query takes keywords, Q objects and boolean expressions, not {item!r:.80}.")
            return _boolean(self.term(item))
        # An empty Q adds no condition, whatever it is joined with.
        children = [self.condition(child, negated != item.negated) for child in item.children if not _is_empty(child)]
        if not children:
            return Group()
        if item.connector == Q.XOR:
            children = [Function("xor", functions.is_odd, bool, *children, strict=False)]
        return Group(tuple(children), item.connector == Q.OR, item.negated)

    def _keyword(self, keyword: str, value: Any, negated: bool) -> Term:
        if keyword in ("pk", "pk__exact", "pk__in") and self.model._meta.is_composite_pk:
            return joined(*map(self._composite_key, value if keyword == "pk__in" else [value]), any_of=True)
        base, names = self._split(keyword)
        left = self._transformed(base, names[:-1])
        found = self._plan(left).field.get_lookup(names[-1] if names else "exact")
        if found is None:
            left, lookup = self._transformed(left, names[-1:]), "exact"
        else:
            lookup = django_internals.lookup_name(found)
        if lookup == "in":
            value = value if is_expression(value) else _listed(left, lookup, value)
        is_field = keyword.partition(SEPARATOR)[0] not in self.annotations and isinstance(base, Column)
        test = (self if is_field else Resolver(self.model, self.annotations))._compared(left, lookup, value)
        if not negated or not is_field or lookup == "isnull" or (value is None and left.kind is not Json):
            return test
        if lookup == "in" and django_internals.EXCLUDES_LISTED_NONE and isinstance(value, list) and None in value:
            return joined(test, Condition(str(base), "isnull", True), any_of=True)
        if isinstance(test, Condition):
            return test
        # As in the ORM, exclude() keeps the objects in which a compared field is None.
        columns = [base, self.term(value)] if type(value) is models.F else [base]
        nullable = [each.name for each in columns if isinstance(each, Column) and self._plan(each).field.null]
        return joined(test, *(Condition(name, "isnull", False) for name in nullable))

    def _composite_key(self, values: object) -> Term:
        meta = self.model._meta
        if not isinstance(values, tuple | list) or len(values) != len(meta.key_names):
            raise QueryError(
                f"The key of {meta.label} consists of ({', '.join(meta.key_names)}), but got {values!r:.80}."
            )
        return self.condition(Q(*zip(meta.key_names, values, strict=True)))

    def _compared(self, left: Term, lookup: str, value: Any) -> Term:
        tests = JSON_LOOKUPS if left.kind is Json else LOOKUPS
        if lookup not in tests or (left.kind is Json and isinstance(left, Column) and lookup in COMPARISONS):
            raise QueryError(f"{self.model._meta.label}.{left} has no lookup {lookup!r}.")
        if isinstance(value, models.QuerySet):
            read = django_internals.subquery_reader(value, single=lookup != "in")
            return Subquery(read, partial(self._with_results, left, lookup), (left,))
        if lookup == "exact" and self._other_forms(left, value):
            lookup, value = "in", [value]
        reads_text = lookup in TEXT_LOOKUPS and lookup != "contains"  # JSON has a contains of its own
        if reads_text and _is_key(left) and value is not None:
            left = _without_json_null(left)  # null has no text
        if lookup == "isnull":
            if type(value) is not bool:
                raise _wrong_value(left, lookup, value, "True or False")
        elif lookup == "range":
            pair = _listed(left, lookup, value)
            if len(pair) != 2:
                raise _wrong_value(left, lookup, value, "a pair of values")
            low, high = (Constant(None) if each is None else each for each in pair)
            return joined(self._compared(left, "gte", low), self._compared(left, "lte", high))
        elif lookup == "in":
            items = [item for item in _listed(left, lookup, value) if item is not None]
            if any(map(is_expression, items)):
                return joined(*(self._compared(left, "exact", item) for item in items), any_of=True)
            forms = [self._prepared(left, lookup, item) for item in items]
            forms += [each for item in items for each in self._other_forms(left, item)]
            value = ValueSet(each for each in forms if each is not None)
            if not value:
                return NOTHING
        elif is_expression(value):
            return self._compared_with_term(left, lookup, self.term(value))
        elif (value := self._prepared(left, lookup, value)) is None:
            if lookup not in ("exact", "iexact"):
                raise _wrong_value(left, lookup, value, "a value (use isnull to find None)")
            lookup, value = "isnull", True
        elif left.kind is uuid.UUID and lookup in TEXT_LOOKUPS and "regex" not in lookup:
            left, value = Function("hex", operator.attrgetter("hex"), str, left), value.replace("-", "")
        if isinstance(left, Column) and (lookup == "isnull" or (self.filters and left.kind is not Json)):
            return Condition(left.name, lookup, value)
        return Function(lookup, tests[lookup], bool, left, Constant(value), strict=lookup != "isnull")

    def _compared_with_term(self, left: Term, lookup: str, right: Term) -> Term:
        test = (JSON_LOOKUPS if left.kind is Json else LOOKUPS)[lookup]
        if lookup == "exact" and isinstance(left, Column) and _is_json_null(right):
            return self._compared(left, "isnull", True)  # a whole document that is null is stored as None
        if lookup in TEXT_LOOKUPS or Json in (left.kind, right.kind):
            return Function(lookup, test, bool, left, right)
        if isinstance(right, Constant) and right.kind is str and left.kind is not str:
            return self._compared(left, lookup, right.value)
        kind = common_kind(f"{left}{SEPARATOR}{lookup}={right}", (left.kind, right.kind))
        left, right = _on_one_clock(left, right)
        return Function(lookup, test, bool, _converted(left, kind), _converted(right, kind))

    def _with_results(self, left: Term, lookup: str, values: list[Any]) -> Term:
        """Build the condition for the results of a subquery. None among them makes a miss unknown, as in SQL."""
        if lookup != "in":
            return Constant(None) if not values or values[0] is None else self._compared(left, lookup, values[0])
        test = self._compared(left, lookup, values)
        return joined(test, Constant(None), any_of=True) if None in values else test

    def _other_forms(self, left: Term, value: Any) -> list[Any]:
        plan = self._plan(left)
        return plan.other_forms(value) if plan.is_custom and value is not None and not is_expression(value) else []

    def _prepared(self, left: Term, lookup: str, value: Any) -> Any:
        if value is None:
            if isinstance(left, Column):
                return self._plan(left).prepared(None) if lookup == "exact" else None
            return Json.NULL if left.kind is Json and lookup == "exact" else None
        if lookup in ("has_keys", "has_any_keys"):
            return _listed(left, lookup, value)
        if lookup in TEXT_LOOKUPS and (left.kind, lookup) != (Json, "contains"):
            return _pattern(left, lookup, str(value)) if "regex" in lookup else str(value)
        plan = self._plan(left)
        if lookup == "in" and left.kind is str and isinstance(value, dict | tuple) and not plan.is_custom:
            raise _wrong_value(left, lookup, value, "single values, such as values_list(flat=True) returns")
        if plan.kind is int and isinstance(value, float | Decimal) and not plan.is_custom and value == value:
            value = max(-(2**200), min(value, 2**200))  # an infinite or huge bound has no integer
            value = _ROUNDING.get(lookup, math.trunc)(value)
        elif isinstance(plan.field, models.IntegerField) and isinstance(value, float) and lookup in ("gte", "lt"):
            value = (
                math.ceil(value) if math.isfinite(value) else value
            )  # the ORM does this before a custom field's hooks
        return plan.prepared(value)


def _has_own_conversion(plan: FieldPlan) -> bool:
    """Return True if the plan in ``STOCK_PLANS`` cannot stand in for a field."""
    if plan.is_custom:
        return type(plan.field) is not models.Field
    return isinstance(plan.field, _FIELDS_WITH_OPTIONS)


def _field_sources(term: Term) -> Sequence[Term]:
    """Return the parts of a term from which it inherits its ``output_field``. The first that has one counts."""
    if isinstance(term, Choice):
        return (*term.children[1::2], term.children[-1])
    if isinstance(term, Reduction):
        if isinstance(term.aggregate, aggregates.Avg) and term.children[0].kind in (int, Decimal):
            return ()  # the ORM makes a new FloatField or DecimalField
        return () if isinstance(term.aggregate, aggregates.Count) else term.children
    if _is_key(term) or is_truncation(term):
        source = term.children[0]
        return (source,) if source.kind is term.kind else ()
    return term.children if isinstance(term, Function) and term.name in _KEEP_FIELD else ()


def _computes(term: Term, function: object) -> bool:
    return isinstance(term, Function) and isinstance(term.compute, partial) and term.compute.func is function


def is_truncation(term: Term) -> bool:
    """Return True for a ``Trunc``. Its first child is what it truncates."""
    return _computes(term, functions.truncate)


def _is_key(term: Term) -> bool:
    return _computes(term, functions.json_item)


def _is_json_null(term: Term) -> bool:
    value = term.children[0] if isinstance(term, Declared) else term
    return isinstance(value, Constant) and value.value is Json.NULL


def _without_json_null(term: Term) -> Term:
    """Return a term that gives None for JSON's null."""
    return Function("value", functions.json_value, Json, term) if term.kind is Json else term


def _is_empty(item: object) -> bool:
    return isinstance(item, Q) and all(map(_is_empty, item.children))


def _wrong_value(left: Term, lookup: str, value: object, wanted: str) -> QueryError:
    quoted = type(value).__name__ if is_expression(value) else shown(value, 80)
    return QueryError(f"{left}{SEPARATOR}{lookup} takes {wanted}, not {quoted}.")


def _listed(left: Term, lookup: str, value: object) -> list[Any]:
    if isinstance(value, str | bytes) or not isinstance(value, Iterable):
        raise _wrong_value(left, lookup, value, "a pair of values" if lookup == "range" else "a list of values")
    return list(value)


def _pattern(left: Term, lookup: str, pattern: str) -> str:
    try:
        re.compile(pattern)
    except (re.error, RecursionError, OverflowError) as error:
        raise QueryError(f"{left}{SEPARATOR}{lookup}: {pattern!r:.80} is not a pattern: {error}.") from error
    return pattern


def _boolean(term: Term) -> Term:
    if term.kind is not bool:
        raise QueryError(f"{term} is not a boolean expression, so it cannot be a condition.")
    return term


def _converted(term: Term, kind: type) -> Term:
    return term if kind in (term.kind, object) else Function(kind.__name__, partial(functions.cast, kind), kind, term)


def _cast(term: Term, plan: FieldPlan) -> Term:
    term = _converted(term, plan.kind)
    limit: int | None = None
    if plan.kind is Decimal and isinstance(plan.field, models.DecimalField):
        limit = plan.field.decimal_places
    elif plan.kind is str and isinstance(plan.field, models.CharField):
        limit = plan.field.max_length
    return term if limit is None else Function("fit", partial(functions.fitted, limit), plan.kind, term)


def _with_output_kind(term: Term, kind: type) -> Term:
    """Give a term the kind of its ``output_field``. As in SQL, a number is converted only once it is a result."""
    if term.kind not in NUMBERS or kind not in NUMBERS:
        return _converted(term, kind)
    if kind is _output_kind(term):
        return term
    marked = Function("output", partial(functions.cast, object), term.kind, term)
    marked.output_kind = kind
    return marked


def _on_one_clock(left: Term, right: Term) -> tuple[Term, Term]:
    """Prepare a date and a datetime to meet. A date counts as midnight in UTC, so a local ``Trunc`` must do so too."""
    if left.kind is REAL.datetime and right.kind is REAL.date:
        return Function("clock", functions.clock_as_utc, left.kind, left), right
    if left.kind is REAL.date and right.kind is REAL.datetime:
        return left, Function("clock", functions.clock_as_utc, right.kind, right)
    return left, right


def _operand(term: Term, kind: type) -> Term:
    """Convert an operand to the kind of the others. It still counts as its own kind for the result's ``output_field``."""
    converted = _converted(term, kind)
    if converted is not term and kind in NUMBERS and term.kind in NUMBERS:
        converted.output_kind = _output_kind(term)
    return converted


def _combined(sign: str, left: Term, right: Term) -> Term:
    first, second, kind = functions.operand_kinds(sign, left.kind, right.kind)
    compute = functions.time_between if first is second is datetime.time else functions.OPERATORS[sign]
    left, right = _on_one_clock(left, right)
    both = _operand(left, first), _operand(right, second)
    return _converted(Function(sign, compute, float if sign == "^" else kind, *both), kind)


def _called(function: type, parts: list[Term], declared: type | None = None) -> Term:
    compute, kinds, result, strict = functions.FUNCTIONS[function]
    if function is db.Length and parts[0].kind is bytes:
        kinds = (bytes,)
    kinds = kinds or (_working_kind(function.__name__, parts, declared),) * len(parts)
    arguments = [_converted(part, kind) for part, kind in zip(parts, kinds, strict=False)]
    term = Function(function.__name__, compute, result or arguments[0].kind, *arguments, strict=strict)
    if function is db.Mod and term.kind is int:
        term.output_kind = float  # the ORM gives it a FloatField
    return _converted(term, Decimal) if term.kind is float and any(part.kind is Decimal for part in parts) else term


def _working_kind(what: object, parts: list[Term], declared: type | None) -> type:
    """Return the kind to which the arguments of a function, or the results of ``Case``, are converted."""
    kinds = {part.kind for part in parts} - {object}
    return common_kind(what, kinds) if declared is None or (kinds and kinds <= set(NUMBERS)) else declared


def _output_kind(term: Term) -> type:
    """Return the kind of a result: a number inherits the ``output_field`` of its operands."""
    numbers = [child for child in term.children if child.kind in NUMBERS]
    if term.output_kind or not numbers or term.kind is not common_kind(term, (child.kind for child in numbers)):
        return term.output_kind or term.kind
    is_fixed = isinstance(term, Reduction) and isinstance(term.aggregate, aggregates.Avg | aggregates.Count)
    return term.kind if is_fixed else common_kind(term, map(_output_kind, numbers))


def _date_function(
    node: django_internals.Node, value: Term, zone: datetime.tzinfo | None, declared: type | None
) -> Term:
    has_time = node.name in functions.TIME_PARTS and value.kind in (REAL.datetime, datetime.time)
    if not has_time and not (node.name in functions.DATE_PARTS and value.kind in DATES):
        raise QueryError(f"{value} ({value.kind.__name__}) has no part {node.name!r}.")
    where = Current(timezone.get_current_timezone) if zone is None else Constant(zone)
    if node.role == "extract":
        return Function(node.name, partial(functions.extract, node.name), int, value, where)
    kind = {"date": REAL.date, "time": datetime.time}.get(node.name, declared or value.kind)
    has_date = kind in DATES and value.kind in DATES
    if not has_date and (kind is not datetime.time or value.kind is REAL.date):
        raise QueryError(f"{value} ({value.kind.__name__}) cannot be truncated to {kind.__name__}. Use Cast().")
    return Function(node.name, partial(functions.truncate, node.name, kind), kind, value, where)


def _evaluate(expression: expressions.Expression, names: list[str], *values: object) -> object:
    result = expression.evaluate(dict(zip(names, values, strict=True)))
    if is_expression(result):
        raise QueryError(f"{expression!r} mixes kv.F with Django's expressions. Use django.db.models.F throughout.")
    return result


def _from_column(model: type[Model], name: str, value: object) -> object:
    """Pickled query sets of 0.2.0 refer to this function."""
    return model._meta.plans[name].from_column(value)


def _assigned(plan: FieldPlan, value: Any) -> object:
    if plan.kind is int and type(value) in NUMBERS and value != int(limits.convertible(value)):
        raise plan.refusal(value, "it is not an integer; use Round() or Cast()")
    if value is Json.NULL:
        return None
    if plan.kind in (str, *DATES) and not (plan.is_custom and isinstance(value, bytes)):
        value = functions.cast(plan.kind, value)
    return Computed(value) if plan.is_custom else value
