"""The admin's pages of the site in ``admin_site.py``, in a real browser."""

import os
import shutil
import time
from typing import Any
from unittest import mock

from django.contrib.auth.models import User
from django.contrib.staticfiles.testing import StaticLiveServerTestCase
from selenium import webdriver
from selenium.webdriver.support.ui import Select

from django_keyspace.task_backend import run_tasks
from django_keyspace.task_backend.admin import StoredTaskAdmin
from tests.support.waiting import await_condition
from tests.task_backend import shop
from tests.task_backend.admin_cases import LIST

CLIPPED_ELEMENTS = """
return [...document.querySelectorAll("html, .form-row, .form-row *, .results")]
    .filter(element => element.scrollWidth > element.clientWidth + 1 && element.clientWidth).length
"""
CLICK_TWICE = "const button = arguments[0]; button.click(); setTimeout(() => button.click(), 100)"


class BrowserTests(StaticLiveServerTestCase):
    host = "127.0.0.1"

    def setUp(self) -> None:
        options = webdriver.ChromeOptions()
        for flag in ("headless", "no-sandbox", "disable-dev-shm-usage", "no-proxy-server", "window-size=1280,900"):
            options.add_argument(f"--{flag}")
        options.add_argument("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
        options.add_argument(f"--user-data-dir={os.environ['SHOP_FOLDER']}/profile")
        service = webdriver.ChromeService(shutil.which("chromedriver"))
        self.chrome = self.enterContext(webdriver.Chrome(options, service))
        self.client.force_login(User.objects.create(username="root", is_staff=True, is_superuser=True))
        self.chrome.get(f"{self.live_server_url}/admin/login/")
        self.chrome.add_cookie({"name": "sessionid", "value": self.client.cookies["sessionid"].value})

    def messages_after_double_click(self, name: str) -> tuple[list[str], int]:
        """Return the messages on the next page, and how many requests have retried tasks."""
        message_user = StoredTaskAdmin.message_user

        def answer_slowly(*args: Any) -> None:
            message_user(*args)
            time.sleep(0.5)  # the second click comes while the first is answered

        with mock.patch.object(StoredTaskAdmin, "message_user", autospec=True, side_effect=answer_slowly) as reports:
            self.chrome.execute_script(CLICK_TWICE, self.chrome.find_element("name", name))
            messages = await_condition(lambda: self.chrome.find_elements("css selector", ".messagelist li"))
        return [message.text for message in messages], reports.call_count

    def test_long_lines_wrap_and_a_double_click_retries_once(self) -> None:
        failed = shop.misbehave.enqueue("x" * 700)
        run_tasks()
        self.chrome.get(f"{self.live_server_url}{LIST}{failed.id}/change/")
        assert self.chrome.execute_script(CLIPPED_ELEMENTS) == 0
        assert self.messages_after_double_click("_retry") == (["1 failed task will run again."], 1)
        assert len(run_tasks()) == 1
        self.chrome.get(f"{self.live_server_url}{LIST}")
        assert self.chrome.execute_script(CLIPPED_ELEMENTS) == 0
        self.chrome.find_element("name", "_selected_action").click()
        Select(self.chrome.find_element("name", "action")).select_by_value("retry")
        assert self.messages_after_double_click("index") == (["1 failed task will run again."], 1)
