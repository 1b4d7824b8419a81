"""The URLs and the tests of the site in ``admin_site.py``, for Django's own runner."""

import os
import socket

from django.contrib import admin
from django.contrib.auth.models import Permission, User
from django.test import TestCase
from django.urls import path
from django.utils import timezone

from django_keyspace.task_backend import run_tasks
from tests.task_backend import shop
from tests.task_backend.stepping import claim_and_stall, stored_tasks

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

    def test_a_failed_tasks_page_offers_a_retry_to_those_who_may(self) -> None:
        page_url, retry_url = (f"{LIST}{self.failed.id}/{page}/" for page in ("change", "retry"))
        self.log_in("view")
        assert retry_url not in self.client.get(page_url).text
        assert self.client.post(retry_url).status_code == 403
        User.objects.get().user_permissions.add(Permission.objects.get(codename="change_storedtask"))
        assert retry_url in self.client.get(page_url).text
        assert self.client.get(retry_url).status_code == 405
        page = self.client.post(retry_url, follow=True).text
        assert ("1 failed task will run again." in page, retry_url in page) == (True, False)

    def test_a_tasks_page_shows_letters_beyond_ascii(self) -> None:
        self.log_in("view")
        result = shop.echo.enqueue("<Müller>", "\ud800", town="Köln")
        page_url = f"{LIST}{result.id}/change/"
        page = self.client.get(page_url).text
        assert ("&lt;Müller&gt;" in page, "Köln" in page, "\\ud800" in page) == (True, True, True)
        run_tasks()
        assert self.client.get(page_url).text.count("Müller") == 2  # the return value has it too

    def listed(self, **query: str) -> list[str]:
        return [task.id for task in self.client.get(LIST, query).context["cl"].result_list]

    def test_search_and_filters(self) -> None:
        self.log_in("view")
        mail = shop.note.using(queue_name="mail").enqueue(word="Müller")
        assert self.listed(q="APPLE") == self.listed(q=f" {self.successful.id} ") == [self.successful.id]
        assert self.listed(q="müller") == self.listed(q="shop.note") == self.listed(queue="mail") == [mail.id]
        assert self.listed(task="tests.task_backend.shop.misbehave") == [self.failed.id]
        assert self.listed(task="gone") == self.listed(queue="mail", status__exact="FAILED") == []
        page = self.client.get(LIST).text
        assert ('"?queue=mail"' in page, '"?task=tests.task_backend.shop.echo"' in page) == (True, True)

    def test_the_list_shows_queues_schedules_and_processes(self) -> None:
        self.log_in("view")
        running = shop.echo.enqueue()
        claim_and_stall()
        page = self.client.get(LIST).text
        process = f"Process {os.getpid()} on {socket.gethostname()[:48]}"
        assert (process in page, process in self.client.get(f"{LIST}{running.id}/change/").text) == (True, True)
        assert ("Longest wait" in page, f"Jan. 1, {timezone.localtime().year + 1}, midnight" in page) == (True, True)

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
