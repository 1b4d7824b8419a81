"""The models on which the statements of ``chains.py`` run, and the form in which their results are compared."""

import dataclasses
import datetime
import json
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

from django.core.serializers.json import DjangoJSONEncoder
from django.db import models
from django.db.models import functions, lookups
from django.db.models.fields.json import KT

from django_keyspace import kv


class CentsField(models.IntegerField):
    """An amount of money, which is stored as a number of cents."""

    def get_prep_value(self, value: Any) -> Any:
        return None if value is None else int(value * 100)

    def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
        return None if value is None else Decimal(value) / 100


class TagField(models.TextField):
    """Text that is stored with a prefix. Converting a value twice, or not at all, shows."""

    def get_prep_value(self, value: Any) -> Any:
        return None if value is None else f"#{value}"

    def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
        return None if value is None else value.removeprefix("#")


class StarsField(models.IntegerField):
    """Keeps a rating between 1 and 5. A sum, or a number that it is compared with, may be greater."""

    def to_python(self, value: Any) -> Any:
        return None if value is None else min(max(int(value), 1), 5)


class LoginField(models.TextField):
    """Text in lower case. ``TextField.get_prep_value`` calls ``to_python``, so the ORM applies it to operands, too."""

    def to_python(self, value: Any) -> Any:
        return None if value is None else str(value).lower()


@dataclasses.dataclass(frozen=True)
class Options:
    is_public: bool
    photos: int


class OptionsField(models.JSONField):
    """A document that is loaded as a dataclass. Its ``to_python`` fails on a part of a document."""

    def to_python(self, value: Any) -> Any:
        return value if isinstance(value, Options | None) else Options(**value)

    def get_prep_value(self, value: Any) -> Any:
        return dataclasses.asdict(value) if isinstance(value, Options) else value

    def from_db_value(self, value: Any, expression: Any, connection: Any) -> Any:
        return self.to_python(super().from_db_value(value, expression, connection))


class SetDecoder(json.JSONDecoder):
    """Adds a member that JSON cannot hold."""

    def __init__(self, **options: Any) -> None:
        super().__init__(object_hook=lambda item: item | {"decoded": {True}}, **options)


def define(name: str, base: Any, **options: Any) -> Any:
    fields = {
        "n": models.IntegerField(db_index=True),
        "m": models.IntegerField(null=True),
        "price": models.DecimalField(max_digits=9, decimal_places=2, db_index=True),
        "fee": models.DecimalField(max_digits=12, decimal_places=2, null=True),
        "s": models.TextField(db_index=True),
        "t": models.TextField(null=True),
        "on": models.BooleanField(),
        "day": models.DateField(db_index=True),
        "at": models.DateTimeField(null=True, db_index=True),
        "start": models.TimeField(),
        "end": models.TimeField(null=True),
        "took": models.DurationField(),
        "cents": CentsField(null=True, db_index=True),
        "tag": TagField(),
        "stars": StarsField(null=True),
        "login": LoginField(),
        "options": OptionsField(),
        "data": models.JSONField(encoder=DjangoJSONEncoder, decoder=SetDecoder),
    }
    meta = type("Meta", (), {"app_label": "chains", **options})
    return type(base)(name, (base,), {"__module__": __name__, "Meta": meta, **fields})


Table = define("Table", models.Model)
KeyValue = define("KeyValue", kv.Model)


def plain(value: Any) -> Any:
    """Return a result in a form that compares types too, but not the last digits of a number."""
    if isinstance(value, Table | kv.Model):
        return plain({name: each for name, each in vars(value).items() if not name.startswith("_")})
    if isinstance(value, models.QuerySet | list | tuple):
        return [plain(each) for each in value]
    if isinstance(value, dict):
        return {key: plain(value[key]) for key in sorted(value)}
    if isinstance(value, float | Decimal):
        return type(value).__name__, round(float(value), 8) + 0.0
    if isinstance(value, datetime.date):  # freezegun has classes of its own
        return "date", value.isoformat()
    if isinstance(value, datetime.time):  # PostgreSQL does not store the zone
        return type(value).__name__, value.replace(tzinfo=None)
    return type(value).__name__, value


def bag(results: Any) -> list[str]:
    return sorted(map(repr, plain(results)))


NAMES = vars(lookups) | vars(models) | vars(functions)
NAMES |= {"Decimal": Decimal, "KT": KT, "ZoneInfo": ZoneInfo, "bag": bag}
NAMES |= {"CentsField": CentsField, "StarsField": StarsField, "Options": Options}


def outcome(model: Any, statement: str) -> Any:
    return plain(eval(statement, NAMES | vars(datetime) | {"M": model}))
