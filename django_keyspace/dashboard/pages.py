"""The admin's entry for stores. Every site with the admin imports this module, so the views are loaded on first use."""

from __future__ import annotations

from typing import Any, Final

from django.contrib import admin
from django.http import HttpRequest, HttpResponse
from django.urls import URLPattern, path

_ROUTES: Final = {
    "changelist": "",
    "store": "<str:alias>/",
    "key": "<str:alias>/key/",
    "delete_key": "<str:alias>/key/delete/",
    "invalidate_tag": "<str:alias>/invalidate/",
}


class StoreAdmin(admin.ModelAdmin):  # type: ignore[type-arg]
    """The stores of the site's aliases. They have no rows in the database."""

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Return False: stores are defined in the settings."""
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Return False: this page changes nothing."""
        return False

    def get_urls(self) -> list[URLPattern]:
        """Return the page's own URLs, without the ORM's add, change and history views."""
        view = self.admin_site.admin_view(self._dispatch)
        return [path(route, view, {"page": page}, f"django_keyspace_store_{page}") for page, route in _ROUTES.items()]

    def _dispatch(self, request: HttpRequest, page: str, alias: str | None = None) -> HttpResponse:
        from django_keyspace.dashboard.views import StoreViews

        return StoreViews(self).respond(request, page, alias)
