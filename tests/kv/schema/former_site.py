"""A site with custom fields. Run as a program, it writes objects with whichever release is on the path."""

import datetime
import hashlib
import itertools
import sys
import uuid
from typing import Any

import django
from django.conf import settings
from django.db import models
from django.db.models.query_utils import DeferredAttribute

DAYS = [datetime.date(1990, 1, 2), datetime.date(1985, 6, 7), datetime.date(2001, 2, 3)]
_NONCES = itertools.count()


class DigestDate(models.DateField):
    def get_db_prep_value(self, value: Any, connection: Any, prepared: bool = False) -> str:
        return hashlib.sha256(str(value).encode()).hexdigest()


class DigestText(models.TextField):
    get_db_prep_value = DigestDate.get_db_prep_value


class Words(models.TextField):
    def to_python(self, value: Any) -> Any:
        return value.split(",") if isinstance(value, str) else value

    def get_prep_value(self, value: Any) -> str:
        return ",".join(value)


class LoadedWords(Words):
    def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
        return self.to_python(value)


class Parser(DeferredAttribute):
    def __set__(self, instance: Any, value: Any) -> None:
        vars(instance)[self.field.attname] = self.field.to_python(value)


class AssignedWords(Words):
    """Needs no ``from_db_value`` in the ORM, like the ``CountryField(multiple=True)`` of django-countries."""

    descriptor_class = Parser


class Packed(models.UUIDField):
    def get_db_prep_value(self, value: Any, connection: Any, prepared: bool = False) -> bytes:
        return value.bytes


class LoadedPacked(Packed):
    def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
        return uuid.UUID(bytes=value)


class TextUUID(models.UUIDField):
    def get_prep_value(self, value: Any) -> str:
        return str(value)


class Encrypted(models.TextField):
    def get_db_prep_save(self, value: Any, connection: Any) -> str:
        return f"{next(_NONCES)} {value[::-1]}"

    def from_db_value(self, value: Any, expression: Any, connection: Any) -> str:
        return value.partition(" ")[2][::-1]


class StoredSeconds(models.DurationField):
    """The ORM applies this ``get_prep_value`` only to lookups."""

    def get_prep_value(self, value: Any) -> Any:
        return int(value.total_seconds()) if isinstance(value, datetime.timedelta) else value

    def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
        return value if isinstance(value, datetime.timedelta) else datetime.timedelta(seconds=value)


IDS = [uuid.UUID(int=number) for number in (1, 2, 3)]
VALUES = {
    DigestDate: DAYS,
    DigestText: ["a", "b", "c"],
    StoredSeconds: [datetime.timedelta(seconds=number) for number in (90, 5, 7)],
    Words: [["a", "b"], ["c"], ["d"]],
    AssignedWords: [["a", "b"], ["c"], ["d"]],
    Packed: IDS,
    TextUUID: IDS,
    Encrypted: ["ab", "cd", "ef"],
}


def define(field: type, option: str, **meta: Any) -> Any:
    """Return the model in which a field, or its subclass, has an option such as ``unique``."""
    from django_keyspace import kv

    stored_by = next(base for base in field.__mro__ if base in VALUES)
    options = type("Meta", (), {"app_label": "changed", "prefix": f"{stored_by.__name__}.{option}", **meta})
    body = {"x": field(**{option: True}), "n": models.IntegerField(default=0)}
    return type(kv.Model)("Item", (kv.Model,), {"__module__": __name__, "Meta": options, **body})


if __name__ == "__main__":
    location, code = sys.argv[1:]
    settings.configure(CACHES={"default": {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": location}})
    django.setup()
    exec(code)
