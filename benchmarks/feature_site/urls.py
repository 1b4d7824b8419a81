"""The admin's URLs, which its pages link to."""

from django.contrib import admin
from django.urls import path

from benchmarks.feature_site.models import Order

admin.site.register(
    Order,
    list_display=["reference", "status", "price", "placed"],
    list_filter=["status", "country"],
    search_fields=["reference", "remarks"],
    date_hierarchy="placed",
)
urlpatterns = [path("admin/", admin.site.urls)]
