"""The site's background task."""

import os
import re
import signal
from pathlib import Path

import pytest

from django_keyspace.exceptions import NoLeader
from django_keyspace.task_backend import run_tasks
from tests.example.demo_process import running_demo
from tests.support.waiting import await_condition

PATH = "/module/json/preload/"


def test_only_packages_offer_it(browser):
    assert PATH in browser.get("/module/json/").text
    assert "/preload/" not in browser.get("/module/stat/").text
    assert browser.get("/module/nonsense/preload/").status_code == 404


@pytest.fixture
def errors(site, monkeypatch):
    """Makes rendering instant. A module that gets an entry raises that error."""
    from reader import rendering

    error_by_name = {}

    def get_page(name):
        if name in error_by_name:
            raise error_by_name[name]

    monkeypatch.setattr(rendering, "get_page", get_page)
    return error_by_name


def look(browser):
    """Return the page's text about the progress, whether it offers the button, and whether it refreshes itself."""
    page = browser.get(PATH).text
    paragraphs = re.findall(r'id="(?:progress|failed)">(.*?)</p>', page, re.DOTALL)
    text = " ".join(re.sub("<[^>]+>", "", " ".join(paragraphs)).split())
    return text, "Render 4 modules" in page, "refresh" in page


def stored_tasks():
    from django_keyspace.task_backend.models import StoredTask

    return StoredTask.objects.all()


def test_a_failed_task_is_reported_and_can_be_started_again(browser, errors):
    errors["json.scanner"] = NoLeader("Two nodes are down.")
    for _ in range(2):
        browser.post(PATH)
    assert look(browser) == ("0 of 4 done. The task is waiting for a worker.", False, True)
    assert len(run_tasks()) == 1
    text = "2 of 4 done. The task then failed with NoLeader. Start it again to render the rest."
    assert look(browser) == (text, True, False)
    errors.clear()
    browser.post(PATH)
    run_tasks()
    assert look(browser) == ("4 of 4 done.", True, False)
    stored_tasks().delete()
    assert look(browser) == ("4 of 4 done.", True, False)


def test_a_deleted_task_is_reported_and_can_be_started_again(browser, errors):
    browser.post(PATH)
    stored_tasks().delete()
    text = "0 of 4 done. The task was deleted before it had finished. Start it again to render the rest."
    assert look(browser) == (text, True, False)
    browser.post(PATH)
    assert len(run_tasks()) == 1


def test_modules_that_fail_are_not_done(browser, errors):
    from reader.rendering import RenderFailed

    errors.update(dict.fromkeys(["json.encoder", "json.tool"], RenderFailed("no such platform")))
    browser.post(PATH)
    run_tasks()
    assert look(browser) == ("2 of 4 done. 2 could not be rendered: json.encoder, json.tool.", True, False)


def test_a_large_package_says_why_not_all_modules_are_offered(browser):
    assert "renders only the first 40, because" in browser.get("/module/encodings/preload/").text
    assert "only the first" not in browser.get(PATH).text


def test_the_demo_replaces_a_dead_worker_and_ends_it_in_the_end(tmp_path):
    from demo.browser import Browser

    with running_demo(tmp_path, "--port", "0") as (process, _, address):
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
        if children.exists():  # only Linux tells
            (worker_pid,) = children.read_text().split()
            os.kill(int(worker_pid), signal.SIGKILL)
            assert any("[worker] has ended, exit code -9" in line for line in process.stdout)
        visitor = Browser(address)
        (token,) = re.findall(r'name="csrfmiddlewaretoken" value="([^"]+)"', visitor.get(PATH).body)
        for _ in range(2):
            assert visitor.post(PATH, {"csrfmiddlewaretoken": token}).status == 200
        await_condition(lambda: visitor.get(PATH).element("progress") == "4 of 4 done.")
        assert visitor.get("/module/json.decoder/").headers["X-Page-Cache"] == "hit"
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 0
        assert "Traceback" not in process.stdout.read()
