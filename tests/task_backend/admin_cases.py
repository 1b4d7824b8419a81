"""The URLs and the tests of the site in ``admin_site.py``, for Django's own runner."""

from django.contrib import admin
from django.contrib.auth.models import Permission, User
from django.test import TestCase
from django.urls import path

from django_keyspace.task_backend import run_tasks
from tests.task_backend import shop
from tests.task_backend.stepping import stored_tasks

urlpatterns = [path("admin/", admin.site.urls)]
LIST = "/admin/django_keyspace/storedtask/"


class AdminTests(TestCase):
    def setUp(self) -> None:
        self.failed = shop.misbehave.enqueue("<b>pear</b>")
        self.successful = shop.echo.enqueue("apple")
        assert len(run_tasks()) == 2
        assert stored_tasks().count() == 2  # nothing is left of another test

    def log_in(self, verb: str) -> None:
        user = User.objects.create(username="ada", is_staff=True)
        user.user_permissions.add(Permission.objects.get(codename=f"{verb}_storedtask"))
        self.client.force_login(user)

    def retry_all(self) -> str:
        fields = {"action": "retry", "_selected_action": [self.failed.id, self.successful.id]}
        return self.client.post(LIST, fields, follow=True).text

    def test_a_viewer_sees_tracebacks_and_cannot_retry(self) -> None:
        self.log_in("view")
        page = self.client.get(LIST, {"status__exact": "FAILED"}).text
        assert self.failed.id in page
        assert self.successful.id not in page
        assert "KeyError: &#x27;&lt;b&gt;pear" in self.client.get(f"{LIST}{self.failed.id}/change/").text
        self.retry_all()
        assert run_tasks() == []

    def test_a_retry_grants_failed_tasks_one_attempt(self) -> None:
        self.log_in("change")
        assert "1 failed task will run again." in self.retry_all()
        assert stored_tasks().get(pk=self.failed.id).ttl() is None
        assert [(result.id, result.status, result.attempts) for result in run_tasks()] == [
            (self.failed.id, "FAILED", 2)
        ]

    def test_a_task_of_a_removed_entry_is_not_retried(self) -> None:
        self.log_in("change")
        stored_tasks().update(backend="removed")
        assert "0 failed tasks will run again." in self.retry_all()

    def test_tasks_can_be_deleted_but_not_added_or_edited(self) -> None:
        self.client.force_login(User.objects.create(username="root", is_staff=True, is_superuser=True))
        assert self.client.get(f"{LIST}add/").status_code == 403
        assert self.client.post(f"{LIST}{self.failed.id}/change/").status_code == 403
        self.client.post(f"{LIST}{self.failed.id}/delete/", {"post": "yes"})
        assert [task.id for task in stored_tasks()] == [self.successful.id]
