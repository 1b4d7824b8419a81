"""A one-line tip for each module, which any visitor can edit."""

from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.views.decorators.http import require_http_methods

from django_keyspace.cache import get_cache
from reader.catalogue import find_module
from reader.forms import TipForm


def get_tip(name: str) -> str:
    """Return a module's tip, or an empty string."""
    return get_cache("records").get(f"tip:{name}", "")


def save_tip(name: str, seen: str, tip: str) -> bool:
    """Replace the tip that the visitor saw. Return False if another visitor has changed it since."""
    records = get_cache("records")
    records.add(f"tip:{name}", "", timeout=None)  # The first edit needs a value to compare with.
    return records.test_and_set(f"tip:{name}", seen, tip, timeout=None) is not None


@require_http_methods(["GET", "HEAD", "POST"])
def edit_tip(request: HttpRequest, name: str) -> HttpResponse:
    """Edit a tip. After a conflict, show the other visitor's version and keep the input."""
    if find_module(name) is None:
        raise Http404
    if request.method != "POST":
        seen = get_tip(name)
        return _render_form(request, name, TipForm(initial={"tip": seen}), seen)
    form, seen = TipForm(request.POST), request.POST.get("seen", "")
    if not form.is_valid():
        return _render_form(request, name, form, seen, status=422)
    tip = form.cleaned_data["tip"]
    # If the same form was sent twice, the stored tip is already the wanted one.
    if not save_tip(name, seen, tip) and (stored_tip := get_tip(name)) != tip:
        return _render_form(request, name, form, stored_tip, status=409)
    return redirect("module", name)


def _render_form(request: HttpRequest, name: str, form: TipForm, seen: str, status: int = 200) -> HttpResponse:
    context = {"name": name, "form": form, "seen": seen, "is_conflict": status == 409}
    return render(request, "reader/tip_form.html", context, status=status)
