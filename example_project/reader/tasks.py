"""Render the modules of a package in the background."""

import contextlib

from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.tasks import task
from django.views.decorators.http import require_http_methods

from django_keyspace import kv
from reader import rendering
from reader.catalogue import find_module, submodules
from reader.models import Preload

MODULES_MAX = 40


@task
def render_modules(package: str, names: list[str]) -> None:
    """Put pages into the cache, and note the progress. A second run skips those that are there."""
    for done, name in enumerate(names, start=1):
        with contextlib.suppress(rendering.RenderFailed, rendering.ModuleNotFound):
            rendering.get_page(name)
        Preload.objects.filter(package=package).update(done=done)


@kv.atomic(using="records", retry=True)
def start_preload(package: str, names: list[str]) -> None:
    """Store the progress and its task together, unless the package is being rendered already."""
    if not Preload.objects.filter(package=package, done__lt=kv.F("total")).exists():
        Preload(package=package, total=len(names)).save(force=True, timeout=3600)
        render_modules.enqueue(package, names)


@require_http_methods(["GET", "HEAD", "POST"])
def preload(request: HttpRequest, name: str) -> HttpResponse:
    """Offer to render a package's modules, and show the progress."""
    spec = find_module(name)
    if spec is None:
        raise Http404
    names = submodules(name, spec)[:MODULES_MAX]
    if request.method == "POST" and names:
        start_preload(name, names)
        return redirect("preload", name)
    context = {"name": name, "names": names, "preload": Preload.objects.filter(package=name).first()}
    return render(request, "reader/preload.html", context)
