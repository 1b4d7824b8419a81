"""Objects as lines of JSON, in Django's serialization convention: ``{"model": ..., "pk": ..., "fields": {...}}``.

Values are serialized as by Django's own serializers, so these lines look like those of ``dumpdata --format jsonl``. The
extra member ``"expires"`` is the object's expiry in ISO 8601, or null if it never expires although its model has a
default timeout. Datetimes and times keep their microseconds, which Django's encoder truncates, because they may be
keys.

The first line of each model also has ``"format"``, the ``"alias"`` and ``"model_prefix"`` that it came from, and ``"last_id"``
if the model has automatic ids. Format 1 had none of these, and format 2 did not name its origin.
"""

from __future__ import annotations

import datetime
import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from django.core.exceptions import ValidationError
from django.core.serializers.json import DjangoJSONEncoder
from django.utils.encoding import is_protected_type

from django_keyspace._utils.quoting import shown
from django_keyspace._utils.units import checked_integer
from django_keyspace.exceptions import InvalidArgument
from django_keyspace.kv.access.choice import access_to
from django_keyspace.kv.access.storage import Storage, storage_of
from django_keyspace.kv.errors import DuplicateValue, UnknownField, unknown_field
from django_keyspace.kv.registry import get_model
from django_keyspace.kv.writes import saves
from django_keyspace.kv.writes.computed_defaults import store_defaults
from django_keyspace.kv.writes.ids import raise_sequence
from django_keyspace.operations import INT64_MAX
from django_keyspace.store.clock import wall_ms

if TYPE_CHECKING:
    from django_keyspace.kv.model import Model

LOADED = "loaded"
EXPIRED = "expired"
KEPT = "there already"
"""The outcomes of loading a line."""

_EPOCH: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_MILLISECOND: Final = datetime.timedelta(milliseconds=1)
_LINE_MEMBERS: Final = frozenset({"model", "pk", "fields", "expires", "format", "last_id", "alias", "model_prefix"})
DUMP_FORMAT: Final = 3


class _Encoder(DjangoJSONEncoder):
    def default(self, o: Any) -> Any:
        if isinstance(o, datetime.datetime | datetime.time):
            return o.isoformat()
        return super().default(o)


# --------------------------------------------------------------------------------------------------- to lines


def dumped(storage: Storage) -> Iterator[list[str]]:
    """Yield a model's objects as lines without line endings, in key order, with one list for each page that is read.

    Only the first line has the heading. A model without objects has no line, and so no ``last_id``.

    Raises:
        DamagedStore: a record is not a valid object.
    """
    heading: dict[str, int | str] = {"format": DUMP_FORMAT, **origin_of(storage)}
    if storage.meta.auto_field is not None:
        # Raising the sequence to 0 changes nothing, and returns its current value.
        heading["last_id"] = storage._run(raise_sequence(storage, 0))
    _, state = storage._run(storage.schema.read())
    prefix = storage.meta.record_prefix
    for page in storage.pages(prefix):
        # Old objects may lack a new field with a computed default. Store that first, so the dump agrees with the store.
        # That is impossible while the objects are stored under a former key.
        if state.has_key and state.unfilled:
            page = storage._run(store_defaults(storage, [(key.removeprefix(prefix), record) for key, record in page]))
        lines = []
        for _, record in page:
            lines.append(line_of(storage.codec.instance(record), **heading))
            heading = {}
        yield lines


def origin_of(storage: Storage) -> dict[str, str]:
    """Return the members with which a model's first line says where its objects came from."""
    return {"alias": storage.alias, "model_prefix": storage.alias_state.config.model_prefix or ""}


def line_of(obj: Model, **more: int | str) -> str:
    """Return the line of a stored object. ``more`` has further members, for the heading of a model's first line."""
    meta = obj._meta
    key = [_serialize_field(field, obj) for field in meta.key_fields]
    line: dict[str, Any] = {"model": meta.label_lower, "pk": key[0] if len(key) == 1 else key}
    line["fields"] = {field.name: _serialize_field(field, obj) for field in meta.fields if field not in meta.key_fields}
    deadline_ms = obj._state.deadline_ms
    if deadline_ms:
        line["expires"] = _EPOCH + deadline_ms * _MILLISECOND
    # Without this member, loading would give the object Meta.timeout.
    elif meta.expire is not None:
        line["expires"] = None
    return json.dumps(line | more, cls=_Encoder, ensure_ascii=False)


def _serialize_field(field: Any, obj: Model) -> Any:
    value = field.value_from_object(obj)
    return value if is_protected_type(value) else field.value_to_string(obj)


# --------------------------------------------------------------------------------------------------- from lines


class Dumped(NamedTuple):
    """An object of a dump that is to be stored.

    Attributes:
        storage: the storage that the object belongs to.
        obj: the object, not stored yet.
        timeout: how long it has left; None if it does not expire.
        unknown: names of fields in the dump that the model does not have.
        last_id: the last automatic id that the dumped store had handed out.
        has_natural_key: whether the line has no key, and a natural key identifies the object instead.
    """

    storage: Storage
    obj: Model
    timeout: Any
    unknown: tuple[str, ...]
    last_id: int = 0
    has_natural_key: bool = False

    @property
    def has_expired(self) -> bool:
        """Return True if the object has expired."""
        return isinstance(self.timeout, datetime.timedelta) and self.timeout <= datetime.timedelta()


def read_object(line: bytes | dict[str, Any], *, using: str | None = None, ignore_unknown: bool = False) -> Dumped:
    """Build the object that a line describes.

    Arguments:
        line: JSON in UTF-8, or its parsed form.
        using: an alias; None for the model's own.
        ignore_unknown: skip the fields that the model does not have.
    Raises:
        InvalidArgument: the line is not a valid object; the message says why.
    """
    members = _parse_line(line)
    storage = storage_of(get_model(members["model"]), using)
    unknown_names = _unknown_field_names(storage, members["fields"], ignore_unknown)
    values = _field_values(storage, members, unknown_names)
    timeout = _remaining_lifetime(members["expires"]) if "expires" in members else storage.meta.timeout
    last_id = checked_integer("last_id", members.get("last_id", 0), least=0, most=INT64_MAX)
    lacks_key = any(values.get(name) is None for name in storage.meta.key_names)
    has_natural_key = lacks_key and _uses_natural_keys(storage.model)
    return Dumped(storage, storage.model(**values), timeout, unknown_names, last_id, has_natural_key)


def store(item: Dumped, *, keep_existing: bool = False) -> str:
    """Store the object of a line.

    Arguments:
        item: the object.
        keep_existing: skip an object that already exists, instead of overwriting it.
    Returns:
        The outcome: ``loaded`` or ``there already``.
    Raises:
        DuplicateValue: another object has one of its unique values.
    """
    storage = item.storage
    if item.has_natural_key:
        _adopt_stored_key(item)
    try:
        storage._run(
            saves.save(
                access_to(storage),
                item.obj,
                force=not keep_existing,
                insert=keep_existing,
                raw=True,
                timeout=item.timeout,
            )
        )
    except DuplicateValue as error:
        # The object itself exists. Any other duplicate is a unique value that belongs to another object.
        if keep_existing and error.is_key:
            return KEPT
        raise
    return LOADED


def any_is_stored(items: Sequence[Dumped]) -> bool:
    """Return whether storing these objects, which all have one storage, would replace an object."""
    for item in items:
        if item.has_natural_key:
            _adopt_stored_key(item)
    keys = [item.obj.key_bytes() for item in items if item.obj._is_pk_set() and not item.has_expired]
    storage = items[0].storage
    return any(storage._run(storage.committed.read_many(keys)))


def _unknown_field_names(storage: Storage, fields: Mapping[str, Any], ignore_unknown: bool) -> tuple[str, ...]:
    """Return the names of the fields in a line that the model does not have.

    Raises:
        UnknownField: there is one, and ``ignore_unknown`` is false.
    """
    meta = storage.meta
    unknown_names = tuple(name for name in fields if name not in meta.plans)
    if unknown_names and not ignore_unknown:
        error = unknown_field(meta.label, unknown_names[0], meta.plans)
        raise UnknownField(f"{error} Rename it, or leave it out with --ignorenonexistent.")
    return unknown_names


def _uses_natural_keys(model: type[Model]) -> bool:
    return hasattr(model, "natural_key") and hasattr(model._meta.default_manager, "get_by_natural_key")


def _adopt_stored_key(item: Dumped) -> None:
    """Give an object the key of the stored one that has its natural key, if there is one."""
    obj: Any = item.obj
    manager = item.storage.meta.default_manager._on_alias(item.storage.alias)
    try:
        obj.pk = manager.get_by_natural_key(*obj.natural_key()).pk
    except obj.DoesNotExist:
        return
    except obj.MultipleObjectsReturned as error:
        raise InvalidArgument(f"its natural key is not unique. {error}") from error


def _parse_line(line: bytes | dict[str, Any]) -> dict[str, Any]:
    """Return the members of a line, which may be parsed already. Raises InvalidArgument if it is malformed."""
    try:
        members = json.loads(line) if isinstance(line, bytes) else line
    except UnicodeDecodeError as error:
        byte = error.object[error.start]
        raise InvalidArgument(
            f"it is not valid JSON in UTF-8: it has the byte {byte:#04x}. Save the file as UTF-8."
        ) from error
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(f"it is not valid JSON: {error}.") from error
    if not isinstance(members, dict):
        raise InvalidArgument(f"each line must be an object with model, pk and fields, not {shown(members, 80)}.")
    if members.get("format", 1) not in range(1, DUMP_FORMAT + 1):
        raise InvalidArgument(
            f"it has format {shown(members['format'], 80)}, and this release reads up to {DUMP_FORMAT}. Upgrade django-keyspace."
        )
    if unknown_members := sorted(set(members) - _LINE_MEMBERS):
        raise InvalidArgument(
            f"a line has no {shown(unknown_members[0], 80)}; it has {', '.join(sorted(_LINE_MEMBERS))}."
        )
    has_model = isinstance(members.get("model"), str)
    has_fields = isinstance(members.get("fields"), dict)
    if not (has_model and has_fields):
        raise InvalidArgument('it needs "model" with a label such as "shop.visitor", and "fields" with a map.')
    return members


def _field_values(storage: Storage, members: Mapping[str, Any], unknown_names: Collection[str]) -> dict[str, Any]:
    """Return the values of a parsed line by field name, with those of its ``pk``, each converted by ``to_python``.

    Fields in ``unknown_names`` are left out. A line needs a key, unless the model has automatic ids, or
    natural keys and a default for its key.
    """
    meta = storage.meta
    raw_values = {name: value for name, value in members["fields"].items() if name not in unknown_names}
    pk = members.get("pk")
    if pk is not None:
        key_values = [pk] if len(meta.key_fields) == 1 else pk
        if not isinstance(key_values, list) or len(key_values) != len(meta.key_fields):
            raise InvalidArgument(
                f"the pk of {meta.label} is a list of {', '.join(meta.key_names)}, not {shown(pk, 80)}."
            )
        raw_values.update(zip(meta.key_names, key_values, strict=True))
    missing = [name for name in meta.key_names if raw_values.get(name) is None]
    has_defaults = all(meta.get_field(name).has_default() for name in missing)
    if missing and meta.auto_field is None and not (has_defaults and _uses_natural_keys(storage.model)):
        raise InvalidArgument(f"it has no pk: {meta.label} needs {', '.join(missing)}.")
    return {name: _deserialize_field(storage, name, value) for name, value in raw_values.items()}


def _deserialize_field(storage: Storage, name: str, value: Any) -> Any:
    plan = storage.meta.plans[name]
    try:
        return None if value is None else plan.field.to_python(value)
    except ValidationError as error:
        raise plan.refusal(value, " ".join(error.messages)) from error
    except (TypeError, ValueError, OverflowError, AttributeError) as error:
        raise plan.refusal(value, str(error)) from error


def _remaining_lifetime(expires: Any) -> datetime.timedelta | None:
    """Return the remaining lifetime of an object; zero or less if it has expired, None if it never expires."""
    if expires is None:
        return None
    try:
        moment = datetime.datetime.fromisoformat(expires)
    except (TypeError, ValueError) as error:
        raise InvalidArgument(
            f'"expires" must be an ISO 8601 date and time, or null, not {shown(expires, 80)}.'
        ) from error
    if moment.tzinfo is None:
        raise InvalidArgument(f'"expires" needs an offset, such as "+00:00": {shown(expires, 80)}.')
    return moment - (_EPOCH + wall_ms() * _MILLISECOND)
