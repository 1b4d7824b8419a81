"""During a deploy, workers of two releases load each other's pickles. So the names in them must not change."""

import io
import pickle
import pkgutil

import pytest
from django.db.models import Case, Count, F, Q, Sum, Value, When
from django.db.models.functions import Upper

from django_keyspace import kv
from tests.kv.transactions.shop import Ticket

NAMES_IN_0_19 = {
    "kv.aggregates:Count",
    "kv.aggregates:Reduction",
    "kv.aggregates:Sum",
    "kv.django_internals:_read_values",
    "kv.errors:DuplicateValue",
    "kv.queries.limits:multiply",
    "kv.queries.lookups:Condition",
    "kv.queries.lookups:Group",
    "kv.queries.query:Query",
    "kv.queries.resolver:Resolver",
    "kv.queries.results:named_row",
    "kv.queries.terms:Choice",
    "kv.queries.terms:Column",
    "kv.queries.terms:Constant",
    "kv.queries.terms:Function",
    "kv.queries.terms:Subquery",
    "kv.queryset:QuerySet",
    "kv.records:ModelState",
}


class NameCollector(pickle.Unpickler):
    def __init__(self, pickled):
        super().__init__(io.BytesIO(pickled))
        self.names = set()

    def find_class(self, module, name):
        if module.startswith("django_keyspace."):
            self.names.add(f"{module.removeprefix('django_keyspace.')}:{name}")
        return super().find_class(module, name)


def names_in_pickles():
    tickets = Ticket.objects
    ticket = tickets.create(pk=1, buyer="ada", code=7)
    with pytest.raises(kv.DuplicateValue) as raised:
        tickets.create(pk=2, code=7)
    doubled = Case(When(price=10, then=F("price") * 2), default=Value(0))
    values = [
        ticket,
        tickets.only("buyer").get(),
        tickets.filter(Q(buyer="ada") | ~Q(price__gt=2)).order_by("-price")[:3],
        tickets.filter(code__in=tickets.values("code")),
        tickets.annotate(name=Upper("buyer"), doubled=doubled),
        tickets.values("buyer").annotate(Count("pk"), Sum("price")),
        tickets.values_list("buyer", named=True),
        raised.value,
    ]
    collector = NameCollector(pickle.dumps(values))
    collector.load()
    return collector.names


@pytest.mark.usefixtures("embedded_alias")
def test_new_pickles_name_only_what_the_last_release_has():
    assert names_in_pickles() <= NAMES_IN_0_19


@pytest.mark.parametrize("name", sorted(NAMES_IN_0_19))
def test_what_the_last_release_has_pickled_is_found(name):
    assert pkgutil.resolve_name(f"django_keyspace.{name}")
