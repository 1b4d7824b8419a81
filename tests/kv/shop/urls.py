from django.contrib import admin
from django.urls import path
from django.views import generic
from django_filters.rest_framework import DjangoFilterBackend
from rest_framework import filters, pagination, routers, serializers, viewsets

from django_keyspace import kv
from tests.kv.shop.models import Item, Shelf

admin.site.register(Shelf)
FILTERS = {name: ["exact", "gt", "in", "range", "icontains"] for name in Item._meta.field_names if name != "details"}
FILTERS["sold"] += ["year", "date", "month__gte"]


@admin.register(Item)
class ItemAdmin(kv.ModelAdmin):
    fields = ["name", "count"]
    list_display = ["name", "count"]
    list_editable = ["count"]
    list_filter = ["count", "sold", ("weight", admin.EmptyFieldListFilter)]
    search_fields = ["name", "=id", "count__exact", "details__color", "token"]
    date_hierarchy = "sold"


class Pages(pagination.CursorPagination):
    page_size = 2
    ordering = "name"


def serializer_of(of):
    return type(
        "Serializer", (serializers.ModelSerializer,), {"Meta": type("Meta", (), {"model": of, "fields": "__all__"})}
    )


class Items(viewsets.ModelViewSet):
    queryset = Item.objects.all()
    serializer_class = serializer_of(Item)
    pagination_class = Pages
    filter_backends = [DjangoFilterBackend, filters.SearchFilter, filters.OrderingFilter]
    filterset_fields = FILTERS
    search_fields = ["name", "=count"]


class Shelves(viewsets.ModelViewSet):
    queryset = Shelf.objects.all()
    serializer_class = serializer_of(Shelf)


router = routers.SimpleRouter()
router.register("items", Items)
router.register("shelves", Shelves)
PAGE = {"template_name": "admin/base.html", "model": Item}
urlpatterns = [
    path("admin/", admin.site.urls),
    path("list/", generic.ListView.as_view(queryset=Item.objects.all(), paginate_by=2, **PAGE)),
    path("year/<int:year>/", generic.YearArchiveView.as_view(date_field="sold", **PAGE)),
    path("edit/<int:pk>/", generic.UpdateView.as_view(fields=["name"], success_url="/", **PAGE)),
    *router.urls,
]
