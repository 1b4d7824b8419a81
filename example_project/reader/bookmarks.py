"""Views that list, edit and delete bookmarks, and resolve conflicting edits."""

from dataclasses import dataclass
from typing import Any

from django.core.paginator import Paginator
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.views.decorators.http import require_http_methods, require_POST, require_safe

from django_keyspace import kv
from reader import visitors
from reader.catalogue import NAME_LENGTH_MAX
from reader.forms import BookmarkForm, FilterForm
from reader.models import Bookmark

PAGE_SIZE = 10


@dataclass(frozen=True, slots=True)
class Difference:
    """A field in both versions of a bookmark."""

    label: str
    mine: str
    stored: str

    @property
    def differs(self) -> bool:
        """Whether the two values differ."""
        return self.mine != self.stored


@require_safe
def bookmarks(request: HttpRequest) -> HttpResponse:
    """A visitor's bookmarks, filtered and sorted through an index, a page at a time."""
    visitor = visitors.get_token(request)
    form = FilterForm(request.GET or None)
    found = form.query(visitor) if visitor else Bookmark.objects.none()
    page = Paginator(found, PAGE_SIZE).get_page(request.GET.get("page"))
    context = {
        "form": form,
        "page": page,
        "is_filtered": any(request.GET.get(name) for name in ("shelf", "stars")),
        # The token is the visitor's secret, like a session's key.
        "plan": page.object_list.explain().replace(repr(visitor), "you"),
        "done": request.GET.get("done", ""),
    }
    return render(request, "reader/bookmarks.html", context)


@require_http_methods(["GET", "HEAD", "POST"])
def new_bookmark(request: HttpRequest) -> HttpResponse:
    """Create a bookmark."""
    if request.method != "POST":
        form = BookmarkForm(initial={"module": request.GET.get("module", "")[:NAME_LENGTH_MAX]})
        return render(request, "reader/bookmark_form.html", {"form": form})
    form = BookmarkForm(request.POST, instance=Bookmark(visitor=visitors.record_visit(request).token))
    return (
        _redirect_to_list("saved")
        if _save(form)
        else render(request, "reader/bookmark_form.html", {"form": form}, status=422)
    )


@require_http_methods(["GET", "HEAD", "POST"])
def bookmark(request: HttpRequest, pk: int) -> HttpResponse:
    """Edit a bookmark."""
    found = _get_bookmark(request, pk)
    if request.method != "POST":
        if found is None:
            raise Http404
        return render(request, "reader/bookmark_form.html", {"form": BookmarkForm(instance=found)})
    if found is None:
        return _render_deleted(request)
    form = BookmarkForm(request.POST, instance=found)
    if _save(form):
        return _redirect_to_list("changed")
    if form.conflict is not None:
        return _render_conflict(request, form)
    return render(request, "reader/bookmark_form.html", {"form": form}, status=422)


@require_POST
def delete_bookmark(request: HttpRequest, pk: int) -> HttpResponse:
    """Delete a bookmark, whatever version of it the visitor saw."""
    found = _get_bookmark(request, pk)
    if found is not None:
        found.delete()
    return _redirect_to_list("deleted")


def _get_bookmark(request: HttpRequest, pk: int) -> Bookmark | None:
    visitor = visitors.get_token(request)
    return Bookmark.objects.filter(pk=pk, visitor=visitor).first() if visitor else None


def _redirect_to_list(what: str) -> HttpResponse:
    response = redirect("bookmarks")
    response["Location"] += f"?done={what}"
    return response


def _save(form: BookmarkForm) -> bool:
    """Save the form. Return False if it is invalid or conflicts with another write."""
    if not form.is_valid():
        return False
    try:
        form.save()
    except kv.Conflict, kv.DuplicateValue:
        return False  # Another request wrote after the form was validated.
    return True


def _render_deleted(request: HttpRequest) -> HttpResponse:
    """Offer to save the input as a new bookmark, because the original was deleted."""
    form = BookmarkForm(request.POST, instance=Bookmark(visitor=visitors.get_token(request) or ""))
    return render(request, "reader/bookmark_form.html", {"form": form, "was_deleted": True}, status=409)


def _render_conflict(request: HttpRequest, form: BookmarkForm) -> HttpResponse:
    """Show both versions and a form to resolve the conflict."""
    mine, stored = form.conflict.mine, form.conflict.stored
    if stored is None:
        return _render_deleted(request)
    differences = [
        Difference(
            str(Bookmark._meta.get_field(name).verbose_name).capitalize(),
            _display_value(mine, name),
            _display_value(stored, name),
        )
        for name in BookmarkForm.Meta.fields
    ]
    context = {"form": form.on_top_of_stored(), "differences": differences, "stored": stored}
    return render(request, "reader/bookmark_conflict.html", context, status=409)


def _display_value(version: Bookmark, name: str) -> str:
    display: Any = getattr(version, f"get_{name}_display", None)
    return str(display() if display else getattr(version, name))
