"""URLs of the cache report and the status page."""

from django.urls import path

from demo import cache_report, status

urlpatterns = [
    path("cache/", cache_report.cache_report, name="cache"),
    path("cache/forget/", cache_report.forget_pages, name="forget"),
    path("status/", status.status, name="status"),
    path("status/data/", status.status_data, name="status-data"),
    path("status/switch/", status.switch_node, name="switch-node"),
]
