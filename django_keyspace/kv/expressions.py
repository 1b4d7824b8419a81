"""``kv.F`` and ``kv.Value``: expressions with Python's arithmetic, where Django's have that of SQL."""

import operator
from collections.abc import Callable, Iterator, Mapping
from decimal import Decimal
from typing import Any, Final

from django_keyspace._utils.interrupts import reraise_interrupt
from django_keyspace._utils.quoting import shown
from django_keyspace.exceptions import InvalidArgument
from django_keyspace.kv.aggregates import Aggregate
from django_keyspace.kv.errors import QueryError
from django_keyspace.kv.queries import decimals, limits
from django_keyspace.kv.queries.terms import Term

_OPERATORS: Final[dict[str, Callable[[Any, Any], Any]]] = {
    "+": operator.add,
    "-": operator.sub,
    "*": limits.multiply,
    "/": operator.truediv,
    "//": operator.floordiv,
    "%": operator.mod,
    "**": limits.power,
}
_DECIMAL_OPERATORS: Final[dict[str, Callable[[Any, Any], Decimal]]] = {
    "+": decimals.add,
    "-": decimals.subtract,
    "*": decimals.multiply,
    "/": decimals.divide,
    "//": decimals.divide_whole,
    "%": decimals.remainder,
    "**": decimals.power,
}
"""For a decimal with a decimal or an integer. Python's own operators would round the result to 28 digits."""


class Expression(limits.Tree):
    """A new value of a field, computed from the object's values. Expressions combine with ``+ - * / // % **``."""

    def evaluate(self, values: Mapping[str, Any]) -> Any:
        """The result.

        Arguments:
            values: the object's values by the names of its fields.
        Raises:
            InvalidArgument: the operation is invalid for the values, such as text plus a number, or a division by zero.
        """
        raise NotImplementedError

    def names(self) -> Iterator[str]:
        """Names of the fields that it reads."""
        return iter(())

    def __add__(self, other: Any) -> Expression:
        return Combined(self, "+", other)

    def __radd__(self, other: Any) -> Expression:
        return Combined(other, "+", self)

    def __sub__(self, other: Any) -> Expression:
        return Combined(self, "-", other)

    def __rsub__(self, other: Any) -> Expression:
        return Combined(other, "-", self)

    def __mul__(self, other: Any) -> Expression:
        return Combined(self, "*", other)

    def __rmul__(self, other: Any) -> Expression:
        return Combined(other, "*", self)

    def __truediv__(self, other: Any) -> Expression:
        return Combined(self, "/", other)

    def __rtruediv__(self, other: Any) -> Expression:
        return Combined(other, "/", self)

    def __floordiv__(self, other: Any) -> Expression:
        return Combined(self, "//", other)

    def __rfloordiv__(self, other: Any) -> Expression:
        return Combined(other, "//", self)

    def __mod__(self, other: Any) -> Expression:
        return Combined(self, "%", other)

    def __rmod__(self, other: Any) -> Expression:
        return Combined(other, "%", self)

    def __pow__(self, other: Any) -> Expression:
        return Combined(self, "**", other)

    def __rpow__(self, other: Any) -> Expression:
        return Combined(other, "**", self)

    def __neg__(self) -> Expression:
        return Combined(0, "-", self)


class F(Expression):
    """The value of a field.

    Arguments:
        name: the field's name.
    """

    def __init__(self, name: str) -> None:
        self.name = name

    def evaluate(self, values: Mapping[str, Any]) -> Any:
        """The field's value."""
        try:
            return values[self.name]
        except KeyError:
            raise InvalidArgument(
                f"F({self.name!r}): there is no such field. Choices are: {', '.join(sorted(values))}. Nothing was changed."
            ) from None

    def names(self) -> Iterator[str]:
        """The field's name."""
        yield self.name

    def __repr__(self) -> str:
        return f"F({self.name!r})"


class Value(Expression):
    """A constant in an expression: ``Value(1) + F("visits")``. Plain values work too."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def evaluate(self, values: Mapping[str, Any]) -> Any:
        """The value."""
        return self.value

    def __repr__(self) -> str:
        return repr(self.value)


class Combined(Expression):
    """Two operands and an operator. If one operand is None, so is the result, as in SQL.

    Arguments:
        left: an expression or a value.
        sign: one of ``+ - * / // % **``.
        right: an expression or a value.
    """

    def __init__(self, left: Any, sign: str, right: Any) -> None:
        self.left = left if isinstance(left, Expression) else Value(left)
        self.sign = sign
        self.right = right if isinstance(right, Expression) else Value(right)

    @property
    def children(self) -> tuple[Expression, Expression]:  # type: ignore[override]
        """Both operands."""
        return self.left, self.right

    def evaluate(self, values: Mapping[str, Any]) -> Any:
        """Apply the operator to the operands' values for one object. Raises QueryError if it does not take them."""
        left, right = self.left.evaluate(values), self.right.evaluate(values)
        if left is None or right is None:
            return None
        # Decimals have operators of their own, since Python's round a result to 28 digits.
        kinds = {type(left), type(right)} - {int}
        is_decimal = bool(kinds) and kinds <= {Decimal, decimals.Quotient}
        operators = _DECIMAL_OPERATORS if is_decimal else _OPERATORS
        try:
            return operators[self.sign](left, right)
        except (TypeError, ValueError, ArithmeticError) as error:
            reraise_interrupt(error)
            raise QueryError(
                f"{self!r} cannot be computed for {shown(left, 60)} and {shown(right, 60)}: {error}. Nothing was changed."
            ) from error

    def names(self) -> Iterator[str]:
        """Names of the fields that both operands read."""
        yield from self.left.names()
        yield from self.right.names()

    def __repr__(self) -> str:
        return f"({self.left!r} {self.sign} {self.right!r})"


def is_expression(value: object) -> bool:
    """Return True for an expression, ours or Django's, and False for a plain value."""
    return hasattr(value, "resolve_expression") or isinstance(value, _OURS)


_OURS: Final = (Expression, Aggregate, Term)
