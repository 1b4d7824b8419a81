"""Addresses of the example site: its two apps, and the admin if it is installed."""

from pathlib import Path

from django.apps import apps
from django.contrib import admin
from django.urls import include, path
from django.views.static import serve

urlpatterns = []
if apps.is_installed("django.contrib.admin"):
    from docsite.login_links import log_in
    from docsite.staff import staff

    urlpatterns += [
        path("admin/", admin.site.urls),
        path("staff/", staff),
        path("login/<slug:token>/", log_in, name="login-link"),
    ]
    for label in ("admin", "django_keyspace"):
        folder = Path(apps.get_app_config(label).path, "static", label)
        urlpatterns.append(path(f"static/{label}/<path:path>", serve, {"document_root": folder}))
PROJECT = Path(__file__).resolve().parent.parent
urlpatterns += [
    path("", include("reader.urls")),
    path("", include("demo.urls")),
    # In production, leave static files to the web server.
    path("static/status.js", serve, {"path": "status.js", "document_root": PROJECT / "demo" / "static"}),
    path("static/<path:path>", serve, {"document_root": PROJECT / "reader" / "static"}),
]
handler404 = "reader.views.not_found"
