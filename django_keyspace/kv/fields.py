"""Converts the values of Django's model fields to stored values and back.

A stored object is a msgpack map from field names to plain values that any msgpack reader understands:

==============================  ========================================================================================
field                           stored as
==============================  ========================================================================================
Boolean, Integer..., Float      bool, int, float
Char, Text, Slug, Email, URL    text (FilePath and GenericIPAddress, too; a File by its name)
DateTime, Date, Time            ISO 8601 text; a moment in UTC with its offset
Duration                        microseconds, as int
Decimal, UUID                   text
Binary                          bytes
JSON                            the JSON value itself
any other                       what its ``get_prep_value`` makes; read by ``from_db_value`` or ``to_python``
==============================  ========================================================================================

Queries, keys and indexes work on *column values*: Python values, but for a custom field the result of ``get_prep_value``.

A :class:`FieldPlan` is what is known of one field of one model: how to clean, store, load and order its values. Validators,
choices and lengths are ``full_clean``'s, as with Django's own models; what a table's column would refuse (a wrong type, None,
a negative number in a positive field) is refused at each save.
"""

from __future__ import annotations

import datetime
import json
import uuid
from collections.abc import Callable
from decimal import Decimal, InvalidOperation
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from django.conf import settings
from django.core.exceptions import ValidationError
from django.db import models
from django.utils import timezone
from django.utils.functional import Promise

from django_keyspace._utils.quoting import shown
from django_keyspace.kv.errors import ConstraintViolation, InvalidValue, MalformedValue, ModelChanged
from django_keyspace.kv.expressions import is_expression
from django_keyspace.kv.queries.functions import text_of
from django_keyspace.kv.queries.terms import Json
from django_keyspace.operations import INT64_MAX, INT64_MIN

Function = Callable[[Any], Any]

_MICROSECOND: Final = datetime.timedelta(microseconds=1)
_PLAIN: Final = frozenset({str, int, float, bool, type(None)})


def _dump_datetime(value: datetime.datetime) -> str:
    return (value if value.tzinfo is None else value.astimezone(datetime.UTC)).isoformat()


def _load_datetime(text: str) -> datetime.datetime:
    value = datetime.datetime.fromisoformat(text)
    if (value.tzinfo is None) is settings.USE_TZ:  # written under the other setting
        value = timezone.make_aware(value) if value.tzinfo is None else timezone.make_naive(value)
    return value


def _load_duration(microseconds: int) -> datetime.timedelta:
    return datetime.timedelta(microseconds=microseconds)


def _is_json(value: Any) -> bool:
    """Return True if a value survives JSON unchanged: no tuples, no subclasses, text as keys."""
    kind = type(value)
    if kind in _PLAIN:
        return True
    if kind is list:
        return all(map(_is_json, value))
    return kind is dict and set(map(type, value)) <= {str} and all(map(_is_json, value.values()))


def _load_date(text: str) -> datetime.date:
    return datetime.datetime.fromisoformat(text).date()  # the field may have been a DateTimeField


class _Kind(NamedTuple):
    """The properties that all fields of a class share.

    Attributes:
        python: the type of their values.
        dump, load: from a Python value to the stored value and back; None if they are the same.
        is_ordered: whether they may be in a key or an index.
        is_custom: whether the field itself defines how it is stored.
    """

    python: type
    dump: Function | None = None
    load: Function | None = None
    is_ordered: bool = True
    is_custom: bool = False


_KINDS: Final[dict[type, _Kind]] = {
    models.BooleanField: _Kind(bool),
    models.IntegerField: _Kind(int),
    models.FloatField: _Kind(float),
    models.CharField: _Kind(str),
    models.TextField: _Kind(str),
    models.FilePathField: _Kind(str),
    models.GenericIPAddressField: _Kind(str),
    models.DateTimeField: _Kind(datetime.datetime, _dump_datetime, _load_datetime),
    models.DateField: _Kind(datetime.date, datetime.date.isoformat, _load_date),
    models.TimeField: _Kind(datetime.time, datetime.time.isoformat, datetime.time.fromisoformat),
    models.DurationField: _Kind(datetime.timedelta, lambda value: value // _MICROSECOND, _load_duration),
    models.DecimalField: _Kind(Decimal, str, lambda stored: Decimal(str(stored))),
    models.UUIDField: _Kind(uuid.UUID, str, uuid.UUID),
    models.BinaryField: _Kind(bytes),
    models.JSONField: _Kind(Json, is_ordered=False),
    models.FileField: _Kind(str, is_ordered=False),
    models.Field: _Kind(object, is_custom=True),
}
"""By class of Django; a field goes by the first of its bases that is here."""

_CONVERSION_ERRORS: Final = (ValidationError, TypeError, ValueError, ArithmeticError, AttributeError)
_HOOKS: Final = ("to_python", "get_prep_value", "from_db_value")
"""A field that overrides one of these methods defines how it is stored."""
_SQL_HOOKS: Final = ("get_db_prep_value", "get_db_prep_save")

_AUTOMATIC_PRE_SAVES: Final = tuple(
    kind.pre_save for kind in (models.DateTimeField, models.DateField, models.TimeField)
)
"""They do something for ``auto_now`` and ``auto_now_add`` only."""

REFUSED: Final[tuple[tuple[type, str], ...]] = (
    (models.ForeignObject, "store the other object's key in an ordinary field"),
    (models.ManyToManyField, "store a list of keys in a JSONField"),
    (models.GeneratedField, "override save() or use a property"),
    (models.CompositePrimaryKey, 'name the fields in Meta.key = ("one", "two")'),
)
"""Fields that no object can have, and what to use instead."""


def kind_of(field: models.Field[Any, Any]) -> _Kind:
    """Return the properties of a field's class: Django's class that it derives from, or a custom one."""
    cls = type(field)
    base = next(base for base in cls.__mro__ if base in _KINDS)
    is_changed = any(getattr(cls, hook, None) is not getattr(base, hook, None) for hook in _HOOKS)
    if is_changed and not cls.__module__.startswith("django.db.models."):
        return _KINDS[base]._replace(is_custom=True, is_ordered=True)
    return _KINDS[base]


def _is_overridden(field: models.Field[Any, Any], hook: str) -> bool:
    return not getattr(type(field), hook).__module__.startswith("django.db.models.")


class FieldPlan:
    """Cleans, stores and loads the values of one field.

    Attributes:
        kind: the type of its column values.
        plain: stored values of this type are Python values already.
        is_ordered: whether it may be in a key or an index.
        has_pre_save: whether the field does something at each save.
        is_volatile: whether its default differs from call to call, so that an old object has to store it.
    """

    def __init__(self, field: models.Field[Any, Any]) -> None:
        self.kind, self._dump, self._load, self.is_ordered, self.is_custom = kind_of(field)
        self.field, self.name, self.attname = field, field.name, field.get_attname()
        self.plain = None if self.is_custom or self._load else self.kind
        always_converts = self.is_custom or isinstance(field, models.GenericIPAddressField | models.DecimalField)
        self._exact = None if always_converts else self.kind
        automatic = getattr(field, "auto_now", False) or getattr(field, "auto_now_add", False)
        self.has_pre_save = automatic or type(field).pre_save not in (models.Field.pre_save, *_AUTOMATIC_PRE_SAVES)
        self._is_stamped = automatic and not field.null
        is_computed = field.has_default() and callable(field.default) and not isinstance(field.default, type)
        self.is_volatile = self._is_stamped or is_computed or is_expression(field.db_default)
        self._least = 0 if field.get_internal_type().startswith("Positive") else INT64_MIN
        refiners: dict[type, Function] = {
            int: self._whole,
            datetime.datetime: self._moment,
            Decimal: self._rounded,
            Json: self._json,
        }
        self._refine = None if self.is_custom else refiners.get(self.kind)
        self._is_address = isinstance(field, models.GenericIPAddressField)
        # Such a hook may encrypt, and cannot be called without a database connection. On a field that reads its
        # values as Django does and holds no text, it only adapts them to a column type.
        may_convert = self.is_custom or self.kind in (str, bytes, Json)
        hooks = _SQL_HOOKS if may_convert and not _is_overridden(field, "get_prep_value") else ()
        self._sql_hook = next((hook for hook in hooks if _is_overridden(field, hook)), None)

    @property
    def label(self) -> str:
        """The field's name for messages."""
        model = getattr(self.field, "model", None)
        return type(self.field).__name__ if model is None else f"{model._meta.label}.{self.name}"

    @property
    def encoding(self) -> str:
        """A name for the form that values have in keys. If it changes, indexes must be built again."""
        if self.is_custom:
            return f"{self.kind.__name__} of {type(self.field).__name__}"
        return "naive datetime" if self.kind is datetime.datetime and not settings.USE_TZ else self.kind.__name__

    def stored(self, value: Any) -> Any:
        """Return what is stored for an assigned value. Raises InvalidValue if the field cannot store it."""
        if self._sql_hook:
            raise self.refusal(value, f"its {self._sql_hook}() needs SQL; convert the value in get_prep_value()")
        if type(value) is not self._exact and value is not None:
            value = self._convert(value)
        if self.is_custom:
            prepare = self.field.get_prep_value
            value = self._plain_form(_for_none(prepare) if value is None else prepare(value))
        if value is None or (self._is_address and self.field.null and not value):
            if not self.field.null:
                raise self.refusal(value, "the field does not allow None", ConstraintViolation)
            return None
        if self.is_custom:
            return value
        if self._refine is not None:
            value = self._refine(value)
        try:
            return value if self._dump is None else self._dump(value)
        except OverflowError as error:
            raise self.refusal(value, str(error)) from error

    def prepared(self, value: Any) -> Any:
        """Return the column value to compare with. It may be one that no object can have, such as a huge number."""
        if self._is_address:
            return self.field.get_prep_value(value)
        if type(value) is not self._exact and value is not None:
            value = self._convert(value)
        if self.is_custom:
            return _for_none(self.field.get_prep_value) if value is None else self.field.get_prep_value(value)
        return value if value is None or self._refine is None or self.kind in (int, Decimal) else self._refine(value)

    def _convert(self, value: Any) -> Any:
        if isinstance(value, Promise):
            value = str(value)
        elif is_expression(value):
            raise self.refusal(value, "an expression cannot be used here")
        try:
            converted = self.field.to_python(value)
            if converted is None or self.is_custom or self.kind is Json or type(converted) is self.kind:
                return converted
            # Subclasses, such as members of TextChoices, become plain values, as in a table.
            if self.kind is str:
                return str.__str__(converted if issubclass(type(converted), str) else str(converted))
            if self.kind is bytes:
                return bytes(memoryview(converted))
            return self.kind(converted) if self.kind in (int, float) else converted
        except ValidationError as error:
            raise self.refusal(value, " ".join(error.messages), MalformedValue) from error
        except _CONVERSION_ERRORS as error:
            raise self.refusal(value, str(error)) from error

    def loaded(self, stored: Any) -> Any:
        """Return the Python value of a stored value, which the field may have written when it had another type.

        Raises:
            ModelChanged: the value cannot be converted.
        """
        if type(stored) is self.plain or (stored is None and not self.is_custom):
            return stored
        try:
            if self.is_custom:
                return self._load_custom(stored)
            if self.kind in (Json, type(stored)):
                return stored
            if self.kind is int and isinstance(stored, str | float):
                if Decimal(stored) % 1:
                    raise ValueError("it has a fraction")
                return int(Decimal(stored))
            if self.kind in (str, bytes) and isinstance(stored, str | bytes | dict | list):
                text = stored.decode() if isinstance(stored, bytes) else text_of(stored)
                return text if self.kind is str else text.encode()
            return (self._load or self._convert)(stored)
        except _CONVERSION_ERRORS as error:
            raise ModelChanged(
                f"{self.label} is a {type(self.field).__name__}, but an object has the value {shown(stored, 80)}. Raise "
                "Meta.version, convert the value in upgrade(), and run manage.py keyspace_reindex."
            ) from error

    def column(self, stored: Any) -> Any:
        """Return the column value of a stored value."""
        if type(stored) is self.plain or stored is None:
            return stored
        if not self.is_custom:
            return self.loaded(stored)
        return stored if type(stored) is self.kind else self.field.get_prep_value(self.loaded(stored))

    def from_column(self, value: Any) -> Any:
        """Return the Python value of a column value."""
        return self._load_custom(self._plain_form(value)) if self.is_custom else value

    def default(self) -> Any:
        """Return the value, or the expression, for an object that was stored before the field existed."""
        holder: Any = SimpleNamespace()
        return self.field.pre_save(holder, True) if self._is_stamped else self.field.get_default()

    def refusal(self, value: Any, reason: str, error: type[InvalidValue] = InvalidValue) -> InvalidValue:
        """Return the error for a value that the field does not take."""
        quoted = shown(value, 80)
        if isinstance(value, str) and (len(value) > 80 or not value.isprintable()):
            # Django's messages repeat the value as it is.
            reason = reason.replace(value, quoted)
        return error(f"{self.label} cannot store {quoted}: {reason.rstrip('.')}. Nothing was changed.", self.name)

    # --------------------------------------------------------------------------------- the limits of a column

    def _whole(self, value: int) -> int:
        if not self._least <= value <= INT64_MAX:
            raise self.refusal(
                value, f"the number is not between {self._least:,} and {INT64_MAX:,}", ConstraintViolation
            )
        return value

    def _moment(self, value: datetime.datetime) -> datetime.datetime:
        if not settings.USE_TZ:
            return value if value.tzinfo is None else timezone.make_naive(value)
        if value.tzinfo is None:
            value = self.field.get_prep_value(value)  # which warns, as in a table
        # In the hour that a zone repeats, Python finds no moment equal to one of another zone.
        return value.astimezone(datetime.UTC) if 1 < value.year < 9999 else value

    def _rounded(self, value: Decimal) -> Decimal:
        field: Any = self.field
        if field.decimal_places is None or not value.is_finite():
            return value
        try:
            return value.quantize(Decimal(1).scaleb(-field.decimal_places), context=field.context)
        except InvalidOperation as error:
            raise self.refusal(value, f"it has more than {field.max_digits} digits") from error

    def _json(self, value: Any) -> Any:
        field: Any = self.field
        try:
            if _is_json(value):
                return value
            return json.loads(json.dumps(value, cls=field.encoder), cls=field.decoder)
        except (TypeError, ValueError, RecursionError) as error:
            raise self.refusal(value, str(error)) from error

    # ------------------------------------------------------------------------------------------- custom fields

    def _plain_form(self, stored: Any) -> Any:
        if type(stored) in _PLAIN or type(stored) is bytes:
            return stored
        if isinstance(stored, datetime.datetime | datetime.date | datetime.time):
            return stored.isoformat()
        if isinstance(stored, Decimal | uuid.UUID):
            return str(stored)
        if _is_json(stored):
            return stored
        raise self.refusal(stored, f"its get_prep_value returns a {type(stored).__name__}, which cannot be stored")

    def _load_custom(self, stored: Any) -> Any:
        from_db_value = getattr(self.field, "from_db_value", None)
        if from_db_value is None:
            return None if stored is None else self.field.to_python(stored)
        return _for_none(from_db_value, None, None) if stored is None else from_db_value(stored, None, None)


def _for_none(hook: Callable[..., object], *more: None) -> object:
    """Call a custom field's hook with None, as the ORM does. Release 0.1.0 never did, so a hook may not expect it."""
    try:
        return hook(None, *more)
    except _CONVERSION_ERRORS:
        return None


STOCK_PLANS: Final = {kind.python: FieldPlan(cls()) for cls, kind in reversed(_KINDS.items())}
"""A plan for each kind of term: it has the lookups of an annotation, and converts the values that it is compared with."""
