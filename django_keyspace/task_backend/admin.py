"""The admin's pages for tasks. They show tasks, retry failed ones, and delete them, but edit none."""

from typing import Any, Final

from django.contrib import admin, messages
from django.contrib.auth import get_permission_codename
from django.http import HttpRequest
from django.utils.html import format_html_join
from django.utils.translation import gettext_lazy, ngettext

from django_keyspace.kv.access.storage import storage_of
from django_keyspace.kv.admin import ModelAdmin
from django_keyspace.task_backend.backend import keyspace_backend
from django_keyspace.task_backend.models import FAILED, StoredTask
from django_keyspace.task_backend.transitions import Revival, write
from django_keyspace.task_entries import named_aliases

_FIELDS: Final = (
    *("id", "path", "status", "args", "kwargs", "return_value", "tracebacks", "attempts"),
    *("backend", "queue_name", "priority", "run_after"),
    *("enqueued_at", "started_at", "last_attempted_at", "finished_at"),
)


class StoredTaskAdmin(ModelAdmin):
    """The tasks of all entries of ``TASKS``, newest first."""

    list_display = ("id", "path", "status", "queue_name", "attempts", "last_error", "enqueued_at", "finished_at")
    list_filter = ("status",)
    ordering = ("-id",)
    sortable_by = ("id",)  # any other order would read all tasks
    fields = readonly_fields = _FIELDS
    actions = ("retry",)

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Offer no form, whose save could collide with a worker's."""
        return False

    def has_retry_permission(self, request: Any) -> bool:
        """Return whether the user has the permission to change tasks."""
        return bool(request.user.has_perm(f"{self.opts.app_label}.{get_permission_codename('change', self.opts)}"))

    @admin.action(description=gettext_lazy("Retry selected failed tasks"), permissions=["retry"])
    def retry(self, request: HttpRequest, queryset: Any) -> None:
        """Grant each selected task that has failed one more attempt."""
        retried_count = 0
        # No worker would run the tasks of an entry that the settings no longer have.
        for task in queryset.filter(status=FAILED, backend__in=list(named_aliases())):
            options = keyspace_backend(task.backend)._options
            revival = Revival(task.key_bytes(), task._state.record)
            write(storage_of(StoredTask, options.alias), options, [revival])
            if revival.task is not None:
                retried_count += 1
                self.log_change(request, task, "Retried.")
        message = ngettext("%d failed task will run again.", "%d failed tasks will run again.", retried_count)
        self.message_user(request, message % retried_count, messages.SUCCESS if retried_count else messages.WARNING)

    @admin.display(description=gettext_lazy("priority"))
    def priority(self, task: StoredTask) -> int:
        return int(-task.rank)

    @admin.display(description=gettext_lazy("attempts"))
    def attempts(self, task: StoredTask) -> int:
        return len(task.worker_ids)

    @admin.display(description=gettext_lazy("last error"))
    def last_error(self, task: StoredTask) -> str | None:
        return task.errors[-1]["exception_class_path"].removeprefix("builtins.") if task.errors else None

    @admin.display(description=gettext_lazy("tracebacks"))
    def tracebacks(self, task: StoredTask) -> str:
        blocks = format_html_join("", "<pre>{}</pre>", ([error["traceback"]] for error in task.errors))
        return blocks or self.get_empty_value_display()
