"""The views of the page: a list of stores, one store, one key, and its deletion."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, Final

import django
from django.contrib import admin, messages
from django.contrib.admin.models import DELETION, LogEntry
from django.contrib.contenttypes.models import ContentType
from django.core.exceptions import PermissionDenied
from django.core.management.base import CommandError
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import URLPattern, path, reverse
from django.utils.http import urlencode
from django.utils.translation import gettext

from django_keyspace.aliases import keyspace_cache
from django_keyspace.dashboard import sources
from django_keyspace.dashboard.browsing import find_page, reference, resolve
from django_keyspace.dashboard.masking import display
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.management.keys import Keys
from django_keyspace.management.output.tables import plain, size
from django_keyspace.management.output.value_display import DisplayedValue

VALUE_CHARACTERS: Final = 10_000
SHORT_CHARACTERS: Final = 80
SURVEYED_RECORDS: Final = 50_000
"""A larger store is surveyed only on request."""

View = Callable[..., HttpResponse]


class StoreAdmin(admin.ModelAdmin):  # type: ignore[type-arg]
    """Stores of the site's aliases. Nothing of them is in the database."""

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Stores are made by settings."""
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Return False: this page changes nothing."""
        return False

    def get_urls(self) -> list[URLPattern]:
        """Return the page's own URLs, without the ORM's add, change and history views."""

        def of(view: View, name: str, route: str) -> URLPattern:
            return path(route, self.admin_site.admin_view(view), name=f"django_keyspace_store_{name}")

        return [
            of(self.index, "changelist", ""),
            of(self._of_alias(self.store), "store", "<str:alias>/"),
            of(self._of_key(self.key), "key", "<str:alias>/key/"),
            of(self._of_key(self.delete), "delete_key", "<str:alias>/key/delete/"),
        ]

    def _of_alias(self, view: View) -> View:
        """Wrap a view so that it checks the permission and the alias."""

        @wraps(view)
        def checked(request: HttpRequest, alias: str) -> HttpResponse:
            self._require_view(request)
            if alias not in sources.aliases():
                raise Http404(f"No store has the alias {alias!r:.80}.")
            return view(request, alias)

        return checked

    def _require_view(self, request: HttpRequest) -> None:
        if not self.has_view_permission(request):
            raise PermissionDenied

    def _page(self, request: HttpRequest, name: str, title: str, context: dict[str, Any]) -> HttpResponse:
        request.current_app = self.admin_site.name
        every = self.admin_site.each_context(request)
        found = {**every, "opts": self.model._meta, "title": title, **context}
        found["trail"] = self._trail(context.get("alias"), context.get("name"))
        found["breadcrumbs_are_a_list"] = django.VERSION >= (6, 1)
        return TemplateResponse(request, f"django_keyspace/dashboard/{name}.html", found)

    def _trail(self, alias: str | None, key: str | None) -> list[tuple[str, str]]:
        """Return the labels and URLs of the breadcrumbs."""
        site = self.admin_site.name
        return [
            (gettext("Home"), reverse("admin:index", current_app=site)),
            ("Keyspace", reverse("admin:app_list", args=[self.opts.app_label], current_app=site)),
            ("Stores", reverse("admin:django_keyspace_store_changelist", current_app=site)),
            *([(alias, self._url("store", alias))] if alias else []),
            *([(key, "")] if key else []),
        ]

    def index(self, request: HttpRequest) -> HttpResponse:
        """All stores."""
        self._require_view(request)
        stores = [sources.overview(alias) for alias in sources.aliases()]
        return self._page(request, "index", "Stores", {"stores": stores})

    def store(self, request: HttpRequest, alias: str) -> HttpResponse:
        """One store, and a search for keys."""
        target, error = sources.attempt(lambda: sources.target_of(alias))
        context: dict[str, Any] = {"alias": alias, "error": error}
        if target is not None:
            context["figures"], context["error"] = sources.attempt(lambda: sources.figures_of_alias(target))
            health, _ = sources.attempt(lambda: sources.health_and_nodes(target))
            context["verdict"], context["nodes"] = health or (None, [])
            if context["figures"] is not None:
                context["charts"], _ = sources.attempt(lambda: sources.charts_of(target))
                context["slow_calls"], _ = sources.attempt(lambda: sources.slow_calls_of(target))
                is_asked = "survey" in request.GET
                if is_asked or context["figures"]["number"] <= SURVEYED_RECORDS:
                    context["contents"], context["contents_error"] = sources.attempt(
                        lambda: sources.contents_of(target, counts_calls=is_asked)
                    )
        if "prefix" in request.GET:
            context["prefix"] = plain(request.GET["prefix"])
            context["search"], context["search_error"] = sources.attempt(lambda: self._search(request, alias))
        return self._page(request, "store", f"Store {alias}", context)

    def _search(self, request: HttpRequest, alias: str) -> dict[str, object]:
        """Return one page of the keys with a prefix."""
        keys, prefix, before = _keys_of(alias), request.GET["prefix"], request.GET.get("before")
        page = find_page(keys, prefix, before or request.GET.get("after", ""), forward=not before)
        now_ms = keys.now_ms()
        rows = [
            {
                "name": display(keys.named(key)),
                "url": self._url("key", alias, key),
                "kind": shown.kind,
                "size": size(shown.size_bytes),
                "left": shown.left,
                "value": _value(shown, SHORT_CHARACTERS),
            }
            for key in page.keys
            if (shown := keys.read(key, now_ms))
        ]
        return {
            "rows": rows,
            "previous": page.previous and urlencode({"prefix": prefix, "before": page.previous}),
            "next": page.next and urlencode({"prefix": prefix, "after": page.next}),
        }

    def _of_key(self, view: View) -> View:
        """Wrap a view of the key in the URL. An error leads back to the store's page, with a message."""

        @wraps(view)
        def resolved(request: HttpRequest, alias: str) -> HttpResponse:
            try:
                keys = _keys_of(alias)
                stored = resolve(keys, request.GET.get("key", ""))
                if stored is not None:
                    return view(request, alias, keys, stored)
                self.message_user(request, "The key no longer exists.", messages.WARNING)
            except (KeyspaceError, CommandError) as error:
                self.message_user(request, display(str(error)), messages.ERROR)
            return HttpResponseRedirect(self._url("store", alias))

        return self._of_alias(resolved)

    def key(self, request: HttpRequest, alias: str, keys: Keys, stored: bytes) -> HttpResponse:
        """Show one key with its value."""
        shown = keys.read(stored, keys.now_ms())
        context = {
            "alias": alias,
            "name": display(keys.named(stored)),
            "shown": shown,
            "value": "" if shown is None else _value(shown, VALUE_CHARACTERS),
            "delete_url": self._url("delete_key", alias, stored) if self.has_delete_permission(request) else "",
        }
        return self._page(request, "key", "Key", context)

    def delete(self, request: HttpRequest, alias: str, keys: Keys, stored: bytes) -> HttpResponse:
        """Delete a key after confirmation."""
        if not self.has_delete_permission(request):
            raise PermissionDenied
        name = display(keys.named(stored))
        if request.method != "POST":
            context = {"alias": alias, "name": name, "key_url": self._url("key", alias, stored)}
            return self._page(request, "delete", "Are you sure?", context)
        if keys.target.engine.execute("delete", keys.database, stored):
            self._log(request, alias, name)
            self.message_user(request, f"The key {name} was deleted.")
        else:
            self.message_user(request, f"The key {name} no longer exists.", messages.WARNING)
        return HttpResponseRedirect(self._url("store", alias))

    def _url(self, name: str, alias: str, stored: bytes = b"") -> str:
        """The address of a page of this admin site."""
        address = reverse(f"admin:django_keyspace_store_{name}", args=[alias], current_app=self.admin_site.name)
        return f"{address}?{urlencode({'key': reference(stored)})}" if stored else address

    def _log(self, request: HttpRequest, alias: str, name: str) -> None:
        """Add an entry to the log of Django's admin."""
        LogEntry.objects.create(
            user_id=request.user.pk,
            content_type_id=ContentType.objects.get_for_model(self.model, for_concrete_model=False).pk,
            object_id=alias,
            object_repr=f"{alias}: {name}"[:200],
            action_flag=DELETION,
            change_message=f"Deleted the key {name}.",
        )


def _keys_of(alias: str) -> Keys:
    """The site's keys of an alias."""
    return Keys(sources.target_of(alias), keyspace_cache(alias))


def _value(shown: DisplayedValue, characters_max: int) -> str:
    # Mask a longer text than is shown: an id that is cut in two would not be recognized.
    return display(shown.text(characters_max * 4), characters_max)
