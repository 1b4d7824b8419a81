"""Cases of key-value models beside Django's ORM: queries, writes, the admin and Django REST framework."""

from collections.abc import Callable, Iterable
from decimal import Decimal
from typing import Any

from django.core.paginator import Paginator
from django.db import connection, transaction
from django.db.models import Avg, Count, F, Max, Q, Sum
from django.db.models.functions import TruncMonth

from benchmarks.feature_site.case import SQL, Case, Step, awaited, write

ORDERS = 10_000
RARE_ORDERS = 60
DRAFTS = 1_000
PORTION = 2_000
Query = Callable[[Any], object]
"""A function of a model's manager."""


def _filled(model: Any, count: int) -> Any:
    """Return the manager of a model, whose objects the first call stores."""
    if not model.objects.exists():
        for first in range(0, count, PORTION):
            model.objects.bulk_create(model.samples(range(first, min(first + PORTION, count))))
        with connection.cursor() as cursor:
            # As PostgreSQL's autovacuum would in time.
            cursor.execute("VACUUM ANALYZE" if connection.vendor == "postgresql" else "ANALYZE")
    return model.objects


def _orders(site: Any) -> Any:
    return _filled(site.models.Order, site.scaled(ORDERS))


def _rare_orders(site: Any) -> Any:
    return _filled(site.models.RareOrder, RARE_ORDERS)


def _references(orders: Iterable[Any]) -> list[str]:
    return [order.reference for order in orders]


def _page(orders: Any, number: int) -> list[str]:
    return _references(Paginator(orders, 25).get_page(number))


def _total(orders: Any, aggregate: Any) -> Decimal:
    """Return an aggregate in whole cents, since SQLite adds decimals as floats."""
    return round(Decimal(orders.aggregate(total=aggregate)["total"] or 0), 2)


def _groups(orders: Any, field: str, aggregate: Any) -> list[tuple[Any, ...]]:
    return list(orders.values_list(field).annotate(total=aggregate).order_by(field))


QUERIES_OF_BOTH_SIZES: dict[str, Query] = {
    "get by key": lambda orders: orders.get(pk=42).reference,
    "count": lambda orders: orders.count(),
    "newest 20": lambda orders: _references(orders.order_by("-placed")[:20]),
    "top 20, no index": lambda orders: _references(orders.order_by("-price", "pk")[:20]),
    "filter, no index": lambda orders: len(orders.filter(country="dk", items__gt=9)),
    "Sum of decimals": lambda orders: _total(orders, Sum("price")),
    "load all": lambda orders: len(orders.all()),
}
QUERIES: dict[str, Query] = QUERIES_OF_BOTH_SIZES | {
    "get by a unique field": lambda orders: orders.get(reference="R42").pk,
    "exists": lambda orders: orders.filter(customer=3).exists(),
    "a customer's orders by date": lambda orders: _references(orders.filter(customer=3).order_by("-placed")),
    "a customer's Sum": lambda orders: _total(orders.filter(customer=3), Sum("price")),
    "filter by two indexes": lambda orders: len(orders.filter(status="open", customer__lt=25)),
    "OR of two indexes": lambda orders: len(orders.filter(Q(customer=3) | Q(reference="R42"))),
    "load a month": lambda orders: len(orders.filter(placed__year=2026, placed__month=2)),
    "in_bulk of 300": lambda orders: len(orders.in_bulk(range(1, 6_000, 20))),
    "count by an index": lambda orders: orders.filter(status="sent").count(),
    "count of an exclude": lambda orders: orders.exclude(status="sent").count(),
    "count, no index": lambda orders: orders.filter(country="dk").count(),
    "count, index and another field": lambda orders: orders.filter(status="sent", is_express=True).count(),
    "count of icontains": lambda orders: orders.filter(remarks__icontains="GLASS").count(),
    "count of a JSON path": lambda orders: orders.filter(parcel__size__cm__gte=80).count(),
    "first page": lambda orders: _page(orders.order_by("-placed"), 1),
    "page 40 of a status": lambda orders: _page(orders.filter(status="open").order_by("-placed"), 40),
    "page 2, filter without index": lambda orders: _page(orders.filter(country="dk").order_by("-placed"), 2),
    "Max of an index": lambda orders: orders.aggregate(Max("placed")),
    "Avg of integers": lambda orders: _total(orders, Avg("items")),
    "Sum of a product": lambda orders: _total(orders, Sum(F("price") * F("items"))),
    "Count with a filter": lambda orders: _total(orders, Count("pk", filter=Q(is_express=True))),
    "Count by status": lambda orders: _groups(orders, "status", Count("pk")),
    "Sum by country": lambda orders: _groups(orders, "country", Sum("items")),
    "Sum by month": lambda orders: _groups(orders.annotate(month=TruncMonth("placed")), "month", Sum("items")),
    "distinct, no index": lambda orders: list(orders.values_list("country").order_by("country").distinct()),
    "values_list of keys": lambda orders: len(orders.values_list("pk", flat=True)),
    "values_list of two fields": lambda orders: len(orders.values_list("reference", "items")),
    "values": lambda orders: len(orders.values()),
    "only": lambda orders: len(orders.only("reference")),
    "iterator": lambda orders: sum(order.items for order in orders.iterator()),
}


def _query_case(title: str, query: Query, setup: Step) -> Case:
    return Case(title, lambda site: query(site.prepared), SQL, setup=setup)


def _unsaved_drafts(site: Any) -> list[Any]:
    """Delete all drafts, and return new ones."""
    site.models.Draft.objects.all().delete()
    drafts: list[Any] = site.models.Draft.samples(range(DRAFTS))
    return drafts


def _drafts(site: Any) -> Any:
    """Replace all drafts, and return their manager."""
    manager = site.models.Draft.objects
    manager.bulk_create(_unsaved_drafts(site))
    return manager


def _changed_drafts(site: Any) -> list[Any]:
    drafts = list(site.models.Draft.objects.order_by("pk")[:100])
    for draft in drafts:
        draft.items += 1
    return drafts


def _create(site: Any) -> None:
    number = DRAFTS + site.serial()
    (draft,) = site.models.Draft.samples(range(number, number + 1))
    draft.save()


def _get_and_save(site: Any) -> None:
    draft = site.prepared.get(reference="R42")
    draft.customer += 1
    draft.save()


def _transact(site: Any) -> None:
    from django_keyspace import kv

    with kv.atomic("objects") if site.is_keyspace else transaction.atomic():
        _get_and_save(site)
        _create(site)


WRITES: dict[str, Step] = {
    "create": _create,
    "get and save": _get_and_save,
    "transaction of get, save and create": _transact,
    "get_or_create, existing": lambda site: site.prepared.get_or_create(reference="R42"),
    "update_or_create": lambda site: site.prepared.update_or_create({"items": site.serial()}, reference="R42"),
    "update one with F": lambda site: site.prepared.filter(reference="R42").update(items=F("items") + 1),
    "update 1,000 with F": lambda site: site.prepared.update(items=F("items") + 1),
    "update 1,000, indexed field": lambda site: site.prepared.update(customer=site.serial()),
}


def _admin_case(name: str, query_string: str) -> Case:
    def change_list(site: Any) -> Any:
        from django.contrib import admin
        from django.contrib.auth.models import User

        from benchmarks.feature_site import urls  # noqa: F401 - registers the model

        request = site.requests.get(f"/admin/feature_site/order/?{query_string}")
        request.user = User(username="admin", is_staff=True, is_superuser=True)
        model_admin = admin.site.get_model_admin(_orders(site).model)
        return lambda: model_admin.changelist_view(request).render()

    def show(site: Any) -> list[Decimal]:
        # Not the references: orders of the same price come in another order than with the ORM.
        return [order.price for order in site.prepared().context_data["cl"].result_list]

    return Case(f"admin list, {name}", show, SQL, setup=change_list)


def _api_case(name: str, ordering: str) -> Case:
    def list_view(site: Any) -> Any:
        from rest_framework import generics, pagination, serializers

        class OrderSerializer(serializers.ModelSerializer):
            class Meta:
                model = site.models.Order
                fields = "__all__"

        class OrderList(generics.ListAPIView):
            authentication_classes = ()
            pagination_class = pagination.LimitOffsetPagination
            queryset = _orders(site).order_by(ordering, "pk")
            serializer_class = OrderSerializer

        return OrderList.as_view()

    def show(site: Any) -> list[str]:
        response = site.prepared(site.requests.get("/?limit=50&offset=50")).render()
        return [order["reference"] for order in response.data["results"]]

    return Case(f"REST framework list, {name}", show, SQL, setup=list_view)


CASES = [
    *(_query_case(f"model {name}, of 60", query, _rare_orders) for name, query in QUERIES_OF_BOTH_SIZES.items()),
    *(_query_case(f"model {name}", query, _orders) for name, query in QUERIES.items()),
    awaited("model aget", lambda site: site.prepared.aget(pk=42), SQL, setup=_orders),
    _admin_case("first page", ""),
    _admin_case("search", "q=glass"),
    _admin_case("filter without index", "country=dk"),
    _admin_case("sorted without index", "o=-3"),
    _api_case("sorted by an index", "-placed"),
    _api_case("sorted without index", "-price"),
    *(write(f"model {name}", run, SQL, setup=_drafts) for name, run in WRITES.items()),
    Case(
        "model bulk_update of 100",
        lambda site: site.models.Draft.objects.bulk_update(site.prepared, ["items"]),
        SQL,
        setup=_drafts,
        before=_changed_drafts,
    ),
    Case(
        "model bulk_create of 1,000",
        lambda site: len(site.models.Draft.objects.bulk_create(site.prepared)),
        SQL,
        before=_unsaved_drafts,
    ),
    Case("model delete of 1,000", lambda site: site.prepared.filter(customer__gte=0).delete(), SQL, before=_drafts),
]
