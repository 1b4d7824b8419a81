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
_KEEP_FIELD: Final = frozenset({"Coalesce", "NullIf", "Greatest", "Least", "Abs", "Round", "Lower", "Upper", "Trim"})
"""The functions whose result has the field of their first argument."""


class Declared(Function):
    """An expression whose ``output_field`` is a custom field, or (without a plan) replaces one."""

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
        self.model, self.annotations, self.filters, self.saves = model, annotations or {}, filters, saves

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
        return self.model._meta.plans[term.name] if isinstance(term, Column) else STOCK_PLANS[_output_kind(term)]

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
        if (plan := self._output_plan(term)) is not None:
            return Function("load", plan.from_column, object, term, strict=False)
        if term.kind is Json:
            return Function("load", functions.json_value, Json, term)
        return _converted(term, _output_kind(term))

    def _output_plan(self, term: Term) -> FieldPlan | None:
        """Return the plan of the custom field that the ORM would take as a term's ``output_field``."""
        if isinstance(term, Column):
            return plan if (plan := self._plan(term)).is_custom else None
        if isinstance(term, Reduction):
            keeps_field = term.kind is term.children[0].kind and not isinstance(term.aggregate, aggregates.Count)
            sources = term.children if keeps_field else ()
        elif isinstance(term, Choice):
            sources = (*term.children[1::2], term.children[-1])
        elif isinstance(term, Declared):
            return term.plan
        else:
            sources = term.children if isinstance(term, Function) and term.name in _KEEP_FIELD else ()
        first = next((each for each in sources if not isinstance(each, Constant) or each.value is not None), None)
        return None if first is None else self._output_plan(first)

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
        plan = make_plan(node.output_field, self.model._meta.orm_hooks)
        if node.role == "value" and not is_expression(item.value):
            is_saved = self.saves and plan.is_custom and item.value is not None
            value = plan.column(plan.stored(item.value)) if is_saved else plan.prepared(item.value)
            term: Term = Constant(value, plan.kind)
        elif not {(term := self._composed(item, node, plan.kind)).kind, plan.kind} <= {*NUMBERS} or node.role == "cast":
            term = _converted(term, plan.kind)
        elif plan.kind is not _output_kind(term):
            term = Function("output", partial(functions.cast, object), term.kind, term)
            term.output_kind = plan.kind
        converts = plan.is_custom and type(plan.field) is not models.Field
        return Declared(plan if converts else None, term) if converts or self._output_plan(term) else term

    def _composed(self, item: Any, node: django_internals.Node, declared: type | None) -> Term:
        if node.role == "lookup":
            plain = Resolver(self.model, self.annotations)
            return plain._compared(self.term(item.lhs), node.name, item.rhs)
        parts = [self.term(source) for source in node.sources]
        match node.role:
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
            case "key":
                return Function(f"key {node.name}", partial(functions.json_item, node.name), Json, parts[0])
            case "extract" | "trunc":
                return _date_function(node, parts[0], item.tzinfo, declared)
            case "now":
                return Current(functions.now, REAL.datetime)
            case "aggregate":
                value, condition, default = parts
                if item.filter is not None:
                    value = Choice(value.kind, _boolean(condition), value, Constant(None))
                total = Reduction(aggregates.BY_NAME[node.name](str(value), distinct=item.distinct), value)
                return total if item.default is None else _called(db.Coalesce, [total, _converted(default, total.kind)])
        if node.function in functions.FUNCTIONS:
            return _called(node.function, parts, declared)
        raise django_internals.unsupported(item)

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
        return joined(test, *(Condition(each.name, "isnull", False) for each in columns if isinstance(each, Column)))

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
        if lookup == "isnull":
            if type(value) is not bool:
                raise _wrong_value(left, lookup, value, "True or False")
            if isinstance(left, Function) and getattr(left.compute, "func", None) is functions.truncate:
                # Fast path for dates(): a period is None only if its datetime is.
                return Function(lookup, tests[lookup], bool, left.children[0], Constant(value), strict=False)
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
            right = self.term(value)
            if lookup not in TEXT_LOOKUPS and Json not in (left.kind, right.kind):
                if isinstance(right, Constant) and right.kind is str and left.kind is not str:
                    return self._compared(left, lookup, right.value)
                kind = common_kind(f"{left}{SEPARATOR}{lookup}={right}", (left.kind, right.kind))
                left, right = _converted(left, kind), _converted(right, kind)
            return Function(lookup, tests[lookup], bool, left, right)
        elif (value := self._prepared(left, lookup, value)) is None:
            if lookup not in ("exact", "iexact"):
                raise _wrong_value(left, lookup, value, "a value (use isnull to find None)")
            lookup, value = "isnull", True
        elif left.kind is uuid.UUID and lookup in TEXT_LOOKUPS and "regex" not in lookup:
            left, value = Function("hex", operator.attrgetter("hex"), str, left), value.replace("-", "")
        if isinstance(left, Column) and (lookup == "isnull" or (self.filters and left.kind is not Json)):
            return Condition(left.name, lookup, value)
        return Function(lookup, tests[lookup], bool, left, Constant(value), strict=lookup != "isnull")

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
        return plan.prepared(value)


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


def _operand(term: Term, kind: type) -> Term:
    """Convert an operand to the kind of the others. It still counts as its own kind for the result's ``output_field``."""
    converted = _converted(term, kind)
    if converted is not term and kind in NUMBERS and term.kind in NUMBERS:
        converted.output_kind = _output_kind(term)
    return converted


def _combined(sign: str, left: Term, right: Term) -> Term:
    first, second, kind = functions.operand_kinds(sign, left.kind, right.kind)
    both = _operand(left, first), _operand(right, second)
    return _converted(Function(sign, functions.OPERATORS[sign], float if sign == "^" else kind, *both), kind)


def _called(function: type, parts: list[Term], declared: type | None = None) -> Term:
    compute, kinds, result, strict = functions.FUNCTIONS[function]
    if function is db.Length and parts[0].kind is bytes:
        kinds = (bytes,)
    kinds = kinds or (_working_kind(function.__name__, parts, declared),) * len(parts)
    arguments = [_converted(part, kind) for part, kind in zip(parts, kinds, strict=False)]
    term = Function(function.__name__, compute, result or arguments[0].kind, *arguments, strict=strict)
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
