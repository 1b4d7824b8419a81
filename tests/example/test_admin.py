"""A member of staff works with bookmarks in the example site's admin, in a real browser."""

import os
import re
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

pytest.importorskip("selenium", reason="needs the test extra")

from selenium import webdriver
from selenium.common import WebDriverException
from selenium.webdriver.support.ui import Select, WebDriverWait

from tests.example.conftest import PROJECT
from tests.example.demo_process import running_demo

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("chromedriver"), reason="needs chromedriver")]

SERVE = """
from django.contrib.auth.models import User
from django.core.management import call_command
call_command("migrate", verbosity=0)
User.objects.create_superuser("ada", password="only for this test")
call_command("demo", port=0, cluster={cluster})
"""


@pytest.fixture(params=["folder", pytest.param("cluster", marks=pytest.mark.exhaustive)])
def address(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    code = SERVE.format(cluster=request.param == "cluster")
    command = [sys.executable, PROJECT / "manage.py", "shell", "--settings=docsite.with_admin", "-c", code]
    environment = os.environ | {"DEMO_CACHE": str(tmp_path / "cache"), "DEMO_CLUSTER_DATA": str(tmp_path / "cluster")}
    environment["DEMO_SQLITE"] = str(tmp_path / "admin.sqlite3")  # so that the cluster's site knows the user too
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as server:
        try:
            yield next(line.split()[2] for line in server.stdout if line.startswith("Serving at "))
        finally:
            server.terminate()


@pytest.fixture
def visitors(address: str) -> Iterator[None]:
    """Store three bookmarks. Two more visitors then keep editing their own."""
    from demo.browser import Browser
    from demo.walk_bookmarks import NEW, BookmarkWalk

    def send(walk: BookmarkWalk, path: str, **fields: str) -> None:
        assert walk.send(path, walk.visitor.get(path), **fields).status == 200

    def keep_editing(walk: BookmarkWalk) -> None:
        send(walk, NEW, module="abc", shelf="now")
        ((path, _),) = walk.listed()
        for number in range(1000):
            send(walk, path, module="abc", shelf="now", stars=str(number % 5 + 1))
            if done.wait(0.1):
                break

    done, (first, *others) = threading.Event(), [BookmarkWalk(Browser(address), address) for _ in range(3)]
    for name in ("json", "csv", "enum"):
        send(first, NEW, module=name)
    with ThreadPoolExecutor() as pool:
        results = pool.map(keep_editing, others)
        yield
        done.set()
        list(results)


@pytest.fixture
def chrome(tmp_path: Path) -> Iterator[webdriver.Chrome]:
    options = webdriver.ChromeOptions()
    for flag in ("headless", "no-sandbox", "disable-dev-shm-usage", "no-proxy-server", "window-size=1280,800"):
        options.add_argument(f"--{flag}")
    options.add_argument("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
    options.add_argument(f"--user-data-dir={tmp_path / 'profile'}")
    with webdriver.Chrome(options, webdriver.ChromeService(shutil.which("chromedriver"))) as driver:
        yield driver


def test_search_action_conflict_and_history(address: str, chrome: webdriver.Chrome, visitors: None) -> None:
    def named(name: str):
        return chrome.find_element("name", name)

    def sees(text: str) -> None:
        script = "return document.readyState == 'complete' ? document.body.innerText : ''"
        wait = WebDriverWait(chrome, 60, 0.05, [WebDriverException])
        wait.until(lambda _: text in chrome.execute_script(script), text)

    bookmarks = f"{address}admin/reader/bookmark/"
    chrome.get(bookmarks)
    named("username").send_keys("ada")
    named("password").send_keys("only for this test\n")
    sees("To read (3)")
    named("q").send_keys("JSO\n")
    sees("1 result")
    chrome.find_element("id", "action-toggle").click()
    Select(named("action")).select_by_value("mark_read")
    named("index").click()
    sees("Marked 1 as read.")
    chrome.get(f"{bookmarks}?o=4")
    Select(named("form-0-stars")).select_by_value("5")
    named("_save").click()
    sees("1 bookmark was changed successfully")

    chrome.get(f"{bookmarks}1/change/")
    first_tab = chrome.current_window_handle
    chrome.switch_to.new_window()
    chrome.get(f"{bookmarks}1/change/")
    named("note").send_keys("saved first")
    named("_save").click()
    sees("was changed successfully")
    chrome.switch_to.window(first_tab)
    named("_save").click()
    sees("Another user has changed")
    chrome.get(f"{bookmarks}1/history/")
    sees("Changed Note.")
    chrome.get(f"{bookmarks}1/change/")
    assert named("note").get_attribute("value") == "saved first"


@pytest.mark.exhaustive
def test_printed_link_list_of_stores_and_completion(tmp_path: Path, chrome: webdriver.Chrome) -> None:
    with running_demo(tmp_path, "--port", "0") as (_, lines, address):
        (link,) = re.findall(r"http://\S+/login/\S+", "\n".join(lines))
        chrome.get(link)
        assert chrome.title.startswith("Stores")
        for width in (1200, 360):
            metrics = {"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": False}
            chrome.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
            table = chrome.find_element("css selector", ".keyspace table").rect
            assert table["x"] + table["width"] <= width

        chrome.delete_all_cookies()
        chrome.get(link)
        assert chrome.title.startswith("Log in") and "Restart the demo" in chrome.page_source

        chrome.get(address)
        chrome.find_element("id", "q").send_keys("colors")
        WebDriverWait(chrome, 60, 0.05).until(lambda _: 'id="names"><option>colorsys<' in chrome.page_source)
