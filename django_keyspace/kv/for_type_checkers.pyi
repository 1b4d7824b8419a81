"""``kv.Model``, ``kv.Manager`` and ``kv.QuerySet`` as a site's type checker sees them.

At run time they inherit from Django's classes. django-stubs needs to know that, both to give fields their Python types and to
accept models in ``admin.register`` or ``get_object_or_404``. The package itself is checked without Django's signatures.
"""

# mypy: disable-error-code="metaclass, misc, override, assignment, type-var"

from typing import Any, ClassVar, Self

from django.db import models

from django_keyspace.kv import manager, metaclass, model, queryset

class QuerySet[T](queryset.QuerySet[T], models.QuerySet[T, T]):
    @classmethod
    def as_manager(cls) -> Any: ...
    def values(self, /, *args: Any, **kwargs: Any) -> QuerySet[dict[str, Any]]: ...
    def values_list(self, /, *args: Any, **kwargs: Any) -> QuerySet[Any]: ...

class Manager[T](manager.Manager[T], models.Manager[T]):
    @classmethod
    def from_queryset(cls, queryset_class: type[Any], class_name: str | None = None) -> type[Manager[Any]]: ...
    def __getattr__(self, name: str) -> Any: ...  # the methods of a custom query set
    def get_queryset(self) -> QuerySet[T]: ...
    def _derived(self, /, *args: Any, **kwargs: Any) -> QuerySet[T]: ...
    def values(self, /, *args: Any, **kwargs: Any) -> QuerySet[dict[str, Any]]: ...
    def values_list(self, /, *args: Any, **kwargs: Any) -> QuerySet[Any]: ...

    all = none = filter = exclude = order_by = reverse = distinct = _derived
    using = annotate = alias = only = defer = in_batches = _derived

# Any passes for Django's metaclass, but keeps the plugin of django-stubs from applying the ORM's rules to Meta.
class _Metaclass(metaclass.ModelBase, Any): ...

class Model(model.Model, models.Model, metaclass=_Metaclass):
    objects: ClassVar[Manager[Self]]
    id: Any
