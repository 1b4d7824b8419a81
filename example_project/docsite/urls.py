"""Addresses of the example site: the reader app, and the admin if it is installed."""

from __future__ import annotations

from pathlib import Path

from django.apps import apps
from django.contrib import admin
from django.urls import include, path
from django.views.static import serve

urlpatterns = []
if apps.is_installed("django.contrib.admin"):
    from docsite.staff import staff

    urlpatterns += [path("admin/", admin.site.urls), path("staff/", staff)]
    for label in ("admin", "django_keyspace"):
        folder = Path(apps.get_app_config(label).path, "static", label)
        urlpatterns.append(path(f"static/{label}/<path:path>", serve, {"document_root": folder}))
urlpatterns.append(path("", include("reader.urls")))
handler404 = "reader.views.not_found"
