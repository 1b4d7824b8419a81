"""The admin's entry for stores. Every site with the admin imports this module, so the views are loaded on first use."""

import functools
from collections.abc import Callable
from typing import Any, Final

from django.contrib import admin
from django.http import HttpRequest, HttpResponse
from django.urls import URLPattern, path

from django_keyspace.exceptions import TransportError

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
        view = _reporting_outages(self.admin_site.admin_view(self._dispatch))
        return [path(route, view, {"page": page}, f"django_keyspace_store_{page}") for page, route in _ROUTES.items()]

    def _dispatch(self, request: HttpRequest, page: str, alias: str | None = None) -> HttpResponse:
        from django_keyspace.dashboard.views import StoreViews

        return StoreViews(self).respond(request, page, alias)


def _reporting_outages(view: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
    """Wrap an admin view, so that it answers even if the store with the user's session is down.

    The views handle their own failures, but the admin loads the session before it calls them.
    """

    @functools.wraps(view)
    def respond(request: HttpRequest, **arguments: Any) -> HttpResponse:
        try:
            return view(request, **arguments)
        except TransportError:
            from django_keyspace.dashboard.views import session_outage

            return session_outage()

    return respond
