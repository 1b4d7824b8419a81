"""The site's background task."""

import re
import signal

from tests.example.demo_process import running_demo
from tests.support.waiting import await_condition

PATH = "/module/json/preload/"


def test_only_packages_offer_it(browser):
    assert PATH in browser.get("/module/json/").text
    assert "/preload/" not in browser.get("/module/stat/").text
    assert browser.get("/module/nonsense/preload/").status_code == 404


def test_the_demos_worker_renders_a_package_and_ends_with_the_demo(tmp_path):
    from demo.browser import Browser

    with running_demo(tmp_path, "--port", "0") as (process, _, address):
        visitor = Browser(address)
        (token,) = re.findall(r'name="csrfmiddlewaretoken" value="([^"]+)"', visitor.get(PATH).body)
        for _ in range(2):
            assert visitor.post(PATH, {"csrfmiddlewaretoken": token}).status == 200
        await_condition(lambda: visitor.get(PATH).element("progress") == "4 of 4 done.")
        assert visitor.get("/module/json.decoder/").headers["X-Page-Cache"] == "hit"
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 0
        assert "Traceback" not in process.stdout.read()
