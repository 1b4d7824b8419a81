"""Python's own ``date`` and ``datetime``, also while a test has frozen the clock with freezegun.

freezegun replaces both classes with subclasses, in the attributes of every module. A test such as
``kind is datetime.date`` then fails, and a table that is built meanwhile has the wrong keys. ``isinstance`` still works.
"""

import datetime as standard
from typing import Any, Final, NamedTuple

_FREEZEGUN: Final = "freezegun.api"


def real_class(cls: type) -> Any:
    """Return the class that one of freezegun's stands for. Any other class is returned as it is."""
    return cls.__bases__[0] if cls.__module__ == _FREEZEGUN else cls


class _Classes(NamedTuple):
    date: type[standard.date]
    datetime: type[standard.datetime]


REAL: Final = _Classes(real_class(standard.date), real_class(standard.datetime))
"""freezegun does not look inside a tuple."""


def real_value(value: Any) -> Any:
    """Return one of freezegun's dates or datetimes as Python's. Any other value is returned as it is."""
    if type(value).__module__ != _FREEZEGUN:
        return value
    if isinstance(value, REAL.datetime):
        return REAL.datetime.combine(value, value.timetz())
    return REAL.date.fromordinal(value.toordinal()) if isinstance(value, REAL.date) else value


def current_class(cls: type) -> type:
    """Return the class that the module ``datetime`` now has in place of a real one. ``pickle`` accepts only that."""
    return getattr(standard, cls.__name__) if cls in REAL else cls
