"""The admin's pages for tasks. They show tasks, retry failed ones, and delete them, but edit none."""

import json
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from django.contrib import admin, messages
from django.contrib.admin.templatetags.admin_urls import add_preserved_filters
from django.contrib.admin.utils import unquote
from django.contrib.auth import get_permission_codename
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import URLPattern, path, reverse
from django.utils.html import format_html_join
from django.utils.translation import gettext, gettext_lazy, ngettext
from django.views.decorators.http import require_POST

from django_keyspace.kv.access.storage import storage_of
from django_keyspace.kv.admin import ModelAdmin
from django_keyspace.task_backend.backend import keyspace_backend
from django_keyspace.task_backend.errors import InvalidSettings
from django_keyspace.task_backend.index import TaskIndex, read_existing
from django_keyspace.task_backend.json_text import to_json
from django_keyspace.task_backend.models import FAILED, RUNNING, StoredTask
from django_keyspace.task_backend.results import RESULT_ID
from django_keyspace.task_backend.room import Room
from django_keyspace.task_backend.status import QueueStatus, ScheduleStatus
from django_keyspace.task_backend.survey import read_next_runs, read_queues
from django_keyspace.task_backend.transitions import Revival
from django_keyspace.task_backend.worker_ids import host_and_pid
from django_keyspace.task_entries import named_aliases

_FIELDS: Final = (
    *("id", "path", "state", "worker", "arguments", "keyword_arguments", "returned", "tracebacks", "attempts"),
    *("backend", "queue_name", "priority", "run_after"),
    *("enqueued_at", "started_at", "last_attempted_at", "finished_at"),
)
_NEWEST_TASKS: Final = 500
_TASKS_PER_LANE: Final = 50
_SAMPLED_TASKS_MAX: Final = 1000


class _TaskFilter(admin.SimpleListFilter):
    """Offers the paths of the newest tasks, and of the first in each lane. Finding all would read every task."""

    title = gettext_lazy("task")
    parameter_name = "task"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        storage = storage_of(StoredTask)
        lanes = TaskIndex(storage).lanes([], _TASKS_PER_LANE)
        keys = [lane.key_of(entry) for lane in lanes for entry in lane.entries][:_SAMPLED_TASKS_MAX]
        paths = {storage.codec.instance(record).path for _, record in read_existing(storage, keys)}
        paths.update(StoredTask.objects.order_by("-id").values_list("path", flat=True)[:_NEWEST_TASKS])
        if selected_path := self.value():
            paths.add(selected_path)
        return [(task_path, task_path) for task_path in sorted(paths)]

    def queryset(self, request: HttpRequest, queryset: Any) -> Any:
        return queryset.filter(path=self.value()) if self.value() else queryset


class _QueueFilter(admin.SimpleListFilter):
    """Offers the queues that have tasks."""

    title = gettext_lazy("queue")
    parameter_name = "queue"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        index = TaskIndex(storage_of(StoredTask))
        names = set(map(index.queue_name_of, index.lanes([], 1)))
        if selected_name := self.value():
            names.add(selected_name)
        return [(name, name) for name in sorted(names)]

    def queryset(self, request: HttpRequest, queryset: Any) -> Any:
        return queryset.filter(queue_name=self.value()) if self.value() else queryset


class _Overview(NamedTuple):
    """The tables of one entry of ``TASKS`` above the list. ``error`` says why some are missing."""

    backend: str
    queues: Sequence[tuple[str, QueueStatus]] = ()
    schedules: Sequence[ScheduleStatus] = ()
    error: str = ""


def _overview_of(backend: str) -> _Overview:
    overview = _Overview(backend)
    try:
        options = keyspace_backend(backend)._options
        overview = overview._replace(queues=list(read_queues(options).queues.items()))
        return overview._replace(schedules=read_next_runs(options))
    except InvalidSettings as error:
        return overview._replace(error=str(error))


def _readable(json_text: str) -> str:
    """Return stored JSON with its letters unescaped. A lone surrogate stays escaped, since no page can hold one."""
    text = json.dumps(json.loads(json_text), ensure_ascii=False)
    return text.encode(errors="backslashreplace").decode()


class StoredTaskAdmin(ModelAdmin):
    """The tasks of all entries of ``TASKS``, newest first."""

    list_display = ("id", "path", "state", "worker_or_error", "queue_name", "attempts", "enqueued_at", "finished_at")
    list_filter = ("status", _QueueFilter, _TaskFilter)
    show_facets = admin.ShowFacets.NEVER  # each count would read all tasks
    search_fields = ("path", "args", "kwargs")
    search_help_text = gettext_lazy("An id, or a part of a task's name or arguments.")
    ordering = ("-id",)
    sortable_by = ("id",)  # any other order would read all tasks
    fields = readonly_fields = _FIELDS
    actions = ("retry",)
    change_list_template = "django_keyspace/tasks/change_list.html"
    change_form_template = "django_keyspace/tasks/change_form.html"

    class Media:
        """Wraps long lines, and keeps a double click from sending a form twice."""

        css = {"all": ["django_keyspace/tasks.css"]}
        js = ["django_keyspace/tasks.js"]

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Offer no form, whose save could collide with a worker's."""
        return False

    def has_retry_permission(self, request: Any) -> bool:
        """Return whether the user has the permission to change tasks."""
        return bool(request.user.has_perm(f"{self.opts.app_label}.{get_permission_codename('change', self.opts)}"))

    def get_urls(self) -> list[URLPattern]:
        view = self.admin_site.admin_view(require_POST(self._retry_view))
        return [path("<path:object_id>/retry/", view, name="django_keyspace_storedtask_retry"), *super().get_urls()]

    def get_search_results(self, request: HttpRequest, queryset: Any, search_term: str) -> tuple[Any, bool]:
        """Find a task by its id without a scan. An id that is no task's may be an argument."""
        term = search_term.strip().lower()
        if RESULT_ID.fullmatch(term) and StoredTask.objects.filter(pk=term).exists():
            return queryset.filter(pk=term), False
        # Arguments are stored as JSON text, which escapes all characters beyond ASCII.
        escaped_term = "".join(letter if letter.isascii() else to_json(letter)[1:-1] for letter in search_term)
        return super().get_search_results(request, queryset, escaped_term)

    def changelist_view(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        """Show the queues and the schedules above the list."""
        response = super().changelist_view(request, *args, **kwargs)
        if isinstance(response, TemplateResponse) and response.context_data and "cl" in response.context_data:
            response.context_data["overviews"] = list(map(_overview_of, named_aliases()))
        return response

    def render_change_form(
        self, request: HttpRequest, context: dict[str, Any], *args: Any, **kwargs: Any
    ) -> HttpResponse:
        context["can_retry"] = context["original"].status == FAILED and self.has_retry_permission(request)
        return super().render_change_form(request, context, *args, **kwargs)

    def _retry_view(self, request: HttpRequest, object_id: str) -> HttpResponse:
        """Retry one task, and show its page again."""
        if not self.has_retry_permission(request):
            raise PermissionDenied
        self.retry(request, self.get_queryset(request).filter(pk=unquote(object_id)))
        url = reverse("admin:django_keyspace_storedtask_change", args=[object_id], current_app=self.admin_site.name)
        filters: Any = {"preserved_filters": self.get_preserved_filters(request), "opts": self.opts}
        return HttpResponseRedirect(add_preserved_filters(filters, url))

    @admin.action(description=gettext_lazy("Retry selected failed tasks"), permissions=["retry"])
    def retry(self, request: HttpRequest, queryset: Any) -> None:
        """Grant each selected task that has failed one more attempt."""
        retried_count = 0
        # No worker would run the tasks of an entry that the settings no longer have.
        for task in queryset.filter(status=FAILED, backend__in=list(named_aliases())):
            options = keyspace_backend(task.backend)._options
            revival = Revival(task.key_bytes(), task._state.record)
            Room(storage_of(StoredTask, options.alias)).write(options, [revival])
            if revival.task is not None:
                retried_count += 1
                self.log_change(request, task, "Retried.")
        message = ngettext("%d failed task will run again.", "%d failed tasks will run again.", retried_count)
        self.message_user(request, message % retried_count, messages.SUCCESS if retried_count else messages.WARNING)

    @admin.display(description=gettext_lazy("status"))
    def state(self, task: Any) -> str:
        return gettext("Waiting for its SQL transaction") if task.is_held else str(task.get_status_display())

    @admin.display(description=gettext_lazy("worker"))
    def worker(self, task: StoredTask) -> str:
        """Return the process of the latest attempt, or the one that holds the task."""
        worker_id = task.worker_ids[-1] if task.worker_ids else ""
        host, pid = host_and_pid(worker_id)
        if host is None:
            return worker_id or self.get_empty_value_display()
        return gettext("Process %(pid)d on %(host)s") % {"pid": pid, "host": host}

    @admin.display(description=gettext_lazy("worker or error"))
    def worker_or_error(self, task: StoredTask) -> str | None:
        if task.status == RUNNING:
            return self.worker(task)
        return task.errors[-1]["exception_class_path"].rpartition(".")[2] if task.errors else None

    @admin.display(description=gettext_lazy("args"))
    def arguments(self, task: StoredTask) -> str:
        return _readable(task.args)

    @admin.display(description=gettext_lazy("kwargs"))
    def keyword_arguments(self, task: StoredTask) -> str:
        return _readable(task.kwargs)

    @admin.display(description=gettext_lazy("return value"))
    def returned(self, task: StoredTask) -> str:
        return self.get_empty_value_display() if task.return_value is None else _readable(task.return_value)

    @admin.display(description=gettext_lazy("priority"))
    def priority(self, task: StoredTask) -> int:
        return int(-task.rank)

    @admin.display(description=gettext_lazy("attempts"))
    def attempts(self, task: StoredTask) -> int:
        return 0 if task.is_held else len(task.worker_ids)

    @admin.display(description=gettext_lazy("tracebacks"))
    def tracebacks(self, task: StoredTask) -> str:
        dropped = gettext("%s. The store was nearly full, so only the worker's log has the traceback.")
        texts = [error["traceback"] or dropped % error["exception_class_path"] for error in task.errors]
        return format_html_join("", "<pre>{}</pre>", ([text] for text in texts)) or self.get_empty_value_display()
