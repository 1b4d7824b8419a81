"""``Model._meta``: the checked options of ``class Meta``."""

from __future__ import annotations

import contextlib
import copy
import datetime
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgpack
from django.core.exceptions import ValidationError
from django.db import models
from django.utils.functional import cached_property
from django.utils.text import camel_case_to_spaces, format_lazy
from django.utils.translation import gettext, override

from django_keyspace._utils.quoting import shown
from django_keyspace._utils.units import checked_integer
from django_keyspace.backend.timeouts import make_expire
from django_keyspace.exceptions import ConfigurationError, InvalidArgument
from django_keyspace.kv.django_internals import OptionsBase, mark_unique
from django_keyspace.kv.errors import UnknownField, nearest, unknown_field
from django_keyspace.kv.expressions import is_expression
from django_keyspace.kv.fields import REFUSED, FieldPlan, make_plan
from django_keyspace.kv.persistence.key_layout import PREFIX_BYTES_MAX, Index, key_encoder, ordered_of
from django_keyspace.kv.queries.terms import Json
from django_keyspace.operations import Expire

if TYPE_CHECKING:
    Field = models.Field[Any, Any]

META: Final[dict[str, str]] = {
    "key": "name of the key field, or several; without it, an automatic id",
    "using": "alias in CACHES, by default 'default'",
    "indexes": "names of fields, or tuples of names: what queries may use to filter and order",
    "unique": "names of fields, or tuples of names: values that only one object may have",
    "unique_together": "as in Django; another way to write unique",
    "constraints": "Django's UniqueConstraint with plain fields; another way to write unique",
    "get_latest_by": "the default fields of latest() and earliest()",
    "permissions": "further permissions, as pairs of a code name and a name",
    "default_permissions": "by default add, change, delete and view",
    "timeout": "seconds or a timedelta after which a new object expires; by default None: never",
    "renew_timeout": "True to give an object the whole timeout again at each write",
    "default_manager_name": "the manager that the admin and forms use; by default the class's first",
    "plain_loading": "True to load objects without calling __init__, from_db, __setattr__ or setters",
    "merge_saves": "True to let save() write only the changed fields, instead of raising Conflict",
    "orm_hooks": "True to call custom fields and __init__ exactly as the ORM does",
    "ordering": "names of fields, with a minus for the other direction",
    "abstract": "True for a class that only others inherit from",
    "app_label": "label of the app, by default that of the app whose package the class is in",
    "prefix": "what the keys of the objects begin with, by default app_label.model_name",
    "verbose_name": "human-readable name of the model",
    "verbose_name_plural": "its plural",
    "version": "version of the stored data, by default 1; see Model.upgrade",
}
"""Every name that ``class Meta`` may have."""

VERSION_NAME: Final = "@version"
"""The entry of a stored map that holds the version, unless that is 1. No field can have this name."""

Names = tuple[str, ...]
_DJANGO_FORMS: Final = (("indexes", models.Index), ("constraints", models.UniqueConstraint))


def _ordering_name(label: str, item: Any) -> str:
    [(name, *_)] = _names("ordering", label, [item])
    return name


def _names(option: str, label: str, value: Any) -> list[Names]:
    """``["a", ("b", "c")]`` as a list of tuples of names."""
    if isinstance(value, str) or (option == "unique_together" and value and isinstance(value[0], str)):
        value = [value]
    groups = []
    for group in value if isinstance(value, list | tuple) else [value]:
        if (option, type(group)) in _DJANGO_FORMS:
            _, expressions, given = group.deconstruct()
            if refused := ["expressions"] * bool(expressions) + sorted(given.keys() - {"fields", "name"}):
                raise ConfigurationError(
                    f"{label}.Meta.{option}: the {type(group).__name__} {group.name!r} can have only fields and a name, not "
                    f"{' or '.join(refused)}. To use a computed value, store it in a field of its own in save()."
                )
            group = [name.removeprefix("-") for name in group.fields]
        elif option == "constraints":
            raise ConfigurationError(f"{label}.Meta.constraints takes only UniqueConstraint, not {shown(group, 80)}.")
        names = (group,) if isinstance(group, str) else group
        if not isinstance(names, list | tuple) or not names or not all(isinstance(name, str) for name in names):
            raise ConfigurationError(
                f"{label}.Meta.{option} takes names of fields, and tuples of names; not {shown(group, 80)}."
            )
        groups.append(tuple(names))
    return groups


class Options(OptionsBase):
    """``Model._meta``. See :data:`META` for the attributes that ``class Meta`` gives.

    Arguments:
        meta: the class ``Meta`` or None.
        object_name: the model's name.
        app_label: the app's label, unless ``Meta`` gives one.

    Attributes:
        fields: all fields in the order of their declaration.
        plans: how each is stored, by name.
        key_fields: the fields of the key.
        key_of: function from stored values by name to the ordered form of the key.
        indexes: ordered and unique indexes, by name.
        problems: ``(kind, message, hint)`` for the system checks; objects of such a model cannot be used.
        prepare_error: what a receiver of ``class_prepared`` has raised, for the system checks.
    """

    def __init__(self, meta: type | None, object_name: str, app_label: str | None) -> None:
        given = {name: value for name, value in vars(meta).items() if not name.startswith("_")} if meta else {}
        for name in given:
            if name not in META:
                raise ConfigurationError(
                    f"{object_name}.Meta has no option {name!r}.{nearest(name, META)} Choices are: {', '.join(META)}."
                )
        self.abstract: bool = given.get("abstract", False)
        self.app_label: str = given.get("app_label", app_label) or ""
        self.object_name = object_name
        self.model_name = object_name.lower()
        self.verbose_name: Any = given.get("verbose_name", camel_case_to_spaces(object_name))
        self.verbose_name_plural: Any = given.get("verbose_name_plural", format_lazy("{}s", self.verbose_name))
        self.using: str = given.get("using", "default")
        self.version = self._version(given.get("version", 1))
        self.timeout = given.get("timeout")
        self.expire = self._expire_of(self.timeout)
        self.renew_timeout = self._flag(given, "renew_timeout")
        self.plain_loading = self._flag(given, "plain_loading")
        self.merge_saves = self._flag(given, "merge_saves")
        self.orm_hooks = self._flag(given, "orm_hooks")
        self.default_manager_name: str | None = given.get("default_manager_name")
        self.prefix = self._prefix(given.get("prefix", self.label_lower))
        ordering = given.get("ordering", ())
        self.ordering: tuple[Any, ...] = tuple(
            item if is_expression(item) else _ordering_name(self.label, item)
            for item in (ordering if isinstance(ordering, list | tuple) else [ordering])
        )
        self.get_latest_by: str | Sequence[str] = given.get("get_latest_by", ())
        self.permissions: Sequence[tuple[str, str]] = given.get("permissions", ())
        self.default_permissions: Sequence[str] = given.get("default_permissions", ("add", "change", "delete", "view"))
        self.fields: tuple[Field, ...] = ()
        self.auto_field: Field | None = None
        self.model: Any = None
        self.default_manager: Any = None
        self.base_manager: Any = None
        self.problems: list[tuple[str, str, str]] = []
        self.prepare_error: Exception | None = None
        self.plans: dict[str, FieldPlan] = {}
        self.indexes: dict[str, Index] = {}
        self.key_fields: tuple[Field, ...] = ()
        self.key_of: Callable[[Mapping[str, Any]], bytes] = lambda values: b""
        self.storages: dict[str, Any] = {}
        self._given = given

    def __repr__(self) -> str:
        return f"<Options for {self.object_name}>"

    def __str__(self) -> str:
        return self.label_lower

    # --------------------------------------------------------------------------------------------- names

    @property
    def label(self) -> str:
        """``app_label.ObjectName``."""
        return f"{self.app_label}.{self.object_name}" if self.app_label else self.object_name

    @property
    def label_lower(self) -> str:
        """``app_label.model_name``."""
        return self.label.lower()

    @property
    def verbose_name_raw(self) -> str:
        """The verbose name, not translated."""
        with override(None):
            return str(self.verbose_name)

    @cached_property
    def field_names(self) -> Names:
        """The names of all fields."""
        return tuple(field.name for field in self.fields)

    @cached_property
    def key_names(self) -> Names:
        """The names of the key's fields."""
        return tuple(field.name for field in self.key_fields)

    @property
    def pk(self) -> Field | None:
        """The key field; None if the key has several."""
        return self.key_fields[0] if len(self.key_fields) == 1 else None

    def get_fields(self, include_parents: bool = True, include_hidden: bool = False) -> tuple[Field, ...]:
        """Return all fields."""
        return self.fields

    def get_field(self, name: str) -> Field:
        """A field by its name; ``pk`` is the key field if there is one.

        Raises:
            FieldDoesNotExist: the message lists the known ones. (Also an ``UnknownField``.)
        """
        plan = self.plans.get(name)
        if plan is not None:
            return plan.field
        if name == "pk" and self.pk is not None:
            return self.pk
        for field in self.fields:  # while the class is being made
            if field.name == name:
                return field
        raise unknown_field(self.label, name, self.field_names)

    def plan_of(self, name: str) -> FieldPlan:
        """Return the plan of a field. See :meth:`get_field`."""
        return self.plans[self.get_field(name).name]

    # --- class creation

    def contribute_to_class(self, cls: Any, name: str) -> None:
        """Attach the options to a class as its ``_meta``."""
        setattr(cls, name, self)
        self.model = cls

    def refuse_unsupported(self, name: str, field: Field) -> None:
        """Raise ConfigurationError for a field that needs a table, before it registers itself with Django."""
        for refused, instead in REFUSED:
            if isinstance(field, refused):
                raise ConfigurationError(
                    f"{self.label}.{name} is a {type(field).__name__}, which a key-value model cannot have: {instead}."
                )

    def add_field(self, field: Field, private: bool = False) -> None:
        """Add a field. Django's fields call this when they are put on a class."""
        if field.is_relation:  # GenericForeignKey cannot be imported without its app
            raise ConfigurationError(f"{self.label}.{field.name} is a relation, which a key-value model cannot have.")
        if any(field.name == other.name for other in self.fields):
            self.fields = tuple(other for other in self.fields if other.name != field.name)
        self.fields = tuple(sorted([*self.fields, field]))
        vars(self).pop("field_names", None)
        if self.plans:  # added to a finished class, as by a receiver of class_prepared
            self.storages.clear()
            self.finish()

    def finish(self) -> None:
        """Determine the key and the indexes, once all fields have been added.

        Raises:
            ConfigurationError: ``Meta`` names a field that does not exist.
        """
        self.key_fields = tuple(map(self._declared("key"), self._key_names()))
        if self.auto_field is not None and self.key_fields != (self.auto_field,):
            raise ConfigurationError(
                f"{self.label}.{self.auto_field.name} is an auto field, so it must be the only key field. Make it a "
                "BigIntegerField, or remove Meta.key."
            )
        if self.renew_timeout and self.timeout is None:
            raise ConfigurationError(f"{self.label}.Meta.renew_timeout needs Meta.timeout.")
        known = [plan.field for plan in self.plans.values()]
        self.plans = {field.name: make_plan(field, self.orm_hooks) for field in self.fields}
        self.indexes, self.problems = {}, []
        for option in ("unique", "unique_together", "constraints", "indexes"):
            for names in self._index_names(option):
                fields = tuple(map(self._declared(option), names))
                index = Index(self.prefix, [self.plans[field.name] for field in fields], option != "indexes")
                if index.name not in self.indexes:  # a unique index serves for both
                    self.indexes[index.name] = index
        for name in self.ordering:
            if isinstance(name, str) and name != "?":
                self._declared("ordering")(name.removeprefix("-").partition("__")[0])
        self.key_plans = tuple(self.plans[name] for name in self.key_names)
        self.volatile_names = frozenset(name for name, plan in self.plans.items() if plan.is_volatile)
        unique = [index.field_names for index in self.indexes.values() if index.unique]
        self.unique_groups = list(dict.fromkeys([self.key_names, *unique]))
        self.constraint_groups = _names("constraints", self.label, self._given.get("constraints", ()))
        self.unique_together = tuple(names for names in self.unique_groups if len(names) > 1)
        for names in self.unique_groups:
            if len(names) == 1:
                mark_unique(self.get_field(names[0]))
        self._lay_out(self.prefix)
        self._find_problems(self.key_plans)
        for plan in self.plans.values():
            if plan.field in known:
                continue
            if plan.kind in (Json, float, datetime.datetime, datetime.timedelta) or (
                plan in self.key_plans and plan.kind is str
            ):
                with contextlib.suppress(KeyError):  # Django has no validators for an IntegerField with a text column
                    plan.field.validators.append(partial(self._validate_storable, plan))

    def _validate_storable(self, plan: FieldPlan, value: object) -> None:
        """Report the store's limits as validation errors in forms and serializers, which copy a field's validators."""
        try:
            msgpack.packb(stored := plan.stored(value))
            if plan in self.key_plans or any(plan in index.plans for index in self.indexes.values()):
                ordered_of(plan, stored)
            if plan in self.key_plans:
                self.key_of(dict.fromkeys(self.key_names) | {plan.name: stored})
        except (ValueError, OverflowError) as error:
            raise ValidationError(gettext("This value is too large or cannot be stored."), "unstorable") from error

    def _lay_out(self, prefix: str) -> None:
        self.prefix = prefix
        self.record_prefix, self.sequence_key, self.schema_key = (f"{mark}{prefix}\0".encode() for mark in "rsm")
        self.key_of = key_encoder(self.key_plans, len(self.record_prefix))
        self.indexes = {name: Index(prefix, index.plans, index.unique) for name, index in self.indexes.items()}

    def under(self, model_prefix: str | None) -> Options:
        """Return the options with the keys of an alias that has the ``model_prefix`` option."""
        if not model_prefix:
            return self
        other = copy.copy(self)
        other._lay_out(f"{model_prefix}:{self.prefix}")
        return other

    def _key_names(self) -> Sequence[str]:
        if "key" in self._given:
            groups = _names("key", self.label, self._given["key"])
            return [name for group in groups for name in group]
        return [field.name for field in self.fields if field.primary_key]

    def _index_names(self, option: str) -> list[Names]:
        groups = _names(option, self.label, self._given.get(option, ()))
        attribute = "db_index" if option == "indexes" else "unique"
        for field in self.fields:
            if getattr(field, attribute) and field not in self.key_fields and (field.name,) not in groups:
                groups.append((field.name,))
        return groups

    def _declared(self, option: str) -> Callable[[str], Field]:
        def find(name: str) -> Field:
            for field in self.fields:
                if field.name == name or (name == "pk" and field in self.key_fields):
                    return field
            known = [field.name for field in self.fields]
            raise ConfigurationError(
                f"{self.label}.Meta.{option} names {name!r}, which is not a field.{nearest(name, known)} Choices are: "
                f"{', '.join(known)}."
            )

        return find

    def _find_problems(self, key_plans: Sequence[FieldPlan]) -> None:
        if len(set(self.key_names)) < len(self.key_names):
            raise ConfigurationError(f"{self.label}.Meta.key names a field twice: {', '.join(self.key_names)}.")
        used = [("Meta.key", plan) for plan in key_plans]
        used += [(f"index {index.name!r}", plan) for index in self.indexes.values() for plan in index.plans]
        for where, plan in used:
            if not plan.is_ordered:
                self.problems.append(
                    (
                        "unordered",
                        f"{self.label}.{plan.name} is a {type(plan.field).__name__}, which cannot be sorted, as {where} "
                        "requires.",
                        "Add a number, text or date field that is derived from it, and use that.",
                    )
                )
        for plan in key_plans:
            if plan.field.null:
                self.problems.append(
                    (
                        "null-key",
                        f"{self.label}.{plan.name} is part of the key, so it cannot have null=True.",
                        "Remove null=True.",
                    )
                )

    # --------------------------------------------------------------------------------------------- keys

    def make_key(self, pk: Any) -> bytes:
        """Return the order-preserving encoding of a key.

        Arguments:
            pk: the key's value, or a tuple if it has several fields; converted as the fields do.
        Raises:
            InvalidArgument: the value is not a valid key.
        """
        names = self.key_names
        values = (pk,) if len(names) == 1 else pk
        if not isinstance(values, tuple | list) or len(values) != len(names):
            raise InvalidArgument(
                f"The key of {self.label} consists of ({', '.join(names)}), but got {pk!r:.80}. Nothing was changed."
            )
        return self.key_of({name: self.plans[name].stored(value) for name, value in zip(names, values, strict=True)})

    # --------------------------------------------------------------------------------------------- checks of Meta

    def _version(self, version: Any) -> int:
        name = f"{self.object_name}.Meta.version"
        return checked_integer(name, version, 1, 2**31 - 1, error=ConfigurationError, then=".")

    def _flag(self, given: Mapping[str, object], name: str) -> bool:
        if not isinstance(value := given.get(name, False), bool):
            raise ConfigurationError(f"{self.object_name}.Meta.{name} must be True or False, not {shown(value, 80)}.")
        return value

    def _expire_of(self, timeout: Any) -> Expire:
        try:
            expire = make_expire(timeout)
        except InvalidArgument as error:
            raise ConfigurationError(f"{self.object_name}.Meta.timeout: {error}") from error
        if expire == 0:
            raise ConfigurationError(f"{self.object_name}.Meta.timeout must be positive, not {shown(timeout, 80)}.")
        return expire

    def _prefix(self, prefix: Any) -> str:
        if not isinstance(prefix, str) or not prefix or "\0" in prefix or len(prefix.encode()) > PREFIX_BYTES_MAX:
            raise ConfigurationError(
                f"{self.object_name}.Meta.prefix must be text of 1 to {PREFIX_BYTES_MAX} bytes without NUL, not "
                f"{shown(prefix, 80)}."
            )
        return prefix


_NoSuchField = UnknownField  # pickled errors of earlier releases have this name
