"""Render the modules of a package in the background."""

from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.tasks import TaskContext, TaskResult, task
from django.tasks.exceptions import TaskResultDoesNotExist
from django.views.decorators.http import require_http_methods

from django_keyspace import kv
from reader import rendering
from reader.catalogue import find_module, submodules
from reader.models import Preload

MODULES_MAX = 40
"""Each module starts an interpreter, and all visitors share one worker."""


@task(takes_context=True)
def render_modules(context: TaskContext, package: str, names: list[str]) -> None:
    """Put pages into the cache, and note the progress. A second run skips those that are there."""
    # A task that is retried in the admin must not overwrite the progress of a later one.
    own_progress = Preload.objects.filter(package=package, task_id=context.task_result.id)
    done = 0
    failed_names = []
    for name in names:
        try:
            rendering.get_page(name)
        except rendering.RenderFailed, rendering.ModuleNotFound:
            failed_names.append(name)
        else:
            done += 1
        own_progress.update(done=done, failed_names=failed_names)


def get_task(progress: Preload | None) -> TaskResult | None:
    """Return the task of a preload, or None if it was deleted. Only the task knows whether more progress will come."""
    try:
        return render_modules.get_result(progress.task_id) if progress else None
    except TaskResultDoesNotExist:
        return None


@kv.atomic(using="records", retry=True)
def start_preload(package: str, names: list[str]) -> None:
    """Store the progress and its task together, unless the package is being rendered already."""
    earlier_task = get_task(Preload.objects.filter(package=package).first())
    if earlier_task is None or earlier_task.is_finished:
        new_task = render_modules.enqueue(package, names)
        Preload(package=package, task_id=new_task.id, total=len(names)).save(force=True, timeout=3600)


@require_http_methods(["GET", "HEAD", "POST"])
def preload(request: HttpRequest, name: str) -> HttpResponse:
    """Offer to render a package's modules, and show the progress."""
    spec = find_module(name)
    if spec is None:
        raise Http404
    all_names = submodules(name, spec)
    names = all_names[:MODULES_MAX]
    if request.method == "POST" and names:
        start_preload(name, names)
        return redirect("preload", name)
    context = {"name": name, "names": names, "module_count": len(all_names)}
    return render(request, "reader/preload.html", context | _describe_progress(name))


def _describe_progress(package: str) -> dict[str, object]:
    """Return what the page says about the latest preload of a package."""
    result = get_task(Preload.objects.filter(package=package).first())
    # The task may have finished just now. The page then stops refreshing, so it needs the progress from after that.
    progress = Preload.objects.filter(package=package).first()
    if progress is None:
        return {}
    if result is None:
        is_complete = progress.done + len(progress.failed_names) == progress.total
        return {"preload": progress, "status": "SUCCESSFUL" if is_complete else "DELETED"}
    error_name = result.errors[-1].exception_class_path.rpartition(".")[2] if result.errors else ""
    return {"preload": progress, "status": result.status, "is_active": not result.is_finished, "error": error_name}
