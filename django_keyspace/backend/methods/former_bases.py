"""The base classes that ``KeyspaceCache`` had in earlier releases. They are empty, and remain for ``isinstance`` and imports."""

from django_keyspace.backend.methods.django_redis import REPLACED as REPLACED
from django_keyspace.backend.methods.django_redis import Replaced as Replaced
from django_keyspace.operations.steps import Steppable


class Methods(Steppable): ...


class ListingMethods(Methods): ...


class ExtraMethods(Methods): ...


class SearchMethods(ListingMethods): ...


class ScriptMethods(Methods): ...


class DirtyMethods(ListingMethods): ...


class BulkMethods(Methods): ...


class FlightMethods: ...


class RedisNames(ListingMethods, FlightMethods): ...


class BorrowedNames(Steppable): ...


class FormerBases(BorrowedNames, RedisNames, ExtraMethods, SearchMethods, ScriptMethods, DirtyMethods, BulkMethods): ...
