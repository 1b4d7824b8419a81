"""A double click on one of the example site's buttons counts once, in a real browser."""

import shutil
import threading

import pytest
from django.core.handlers.wsgi import WSGIHandler
from django.core.servers.basehttp import ThreadedWSGIServer, WSGIRequestHandler

pytest.importorskip("selenium", reason="needs the test extra")

from selenium.webdriver.support.ui import WebDriverWait

from tests.example.test_admin import address, chrome  # noqa: F401
from tests.example.test_status import nodes, switched  # noqa: F401

# ruff: noqa: F811 - the tests ask for the imported fixtures

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("chromedriver"), reason="needs chromedriver")]

COUNT_SUBMISSIONS = """
window.submissions = 0;
addEventListener("submit", (event) => { window.submissions += !event.defaultPrevented; event.preventDefault(); });
"""
"""Keeps the page open, as a slow answer would."""
SHOW_MESSAGES = """
for (const id of ["failure", "reasons", "warnings"]) {
  Object.assign(document.getElementById(id), { hidden: false, textContent: "n2 is unreachable." });
}
"""


@pytest.fixture
def site_url(site):
    site.ALLOWED_HOSTS = ["127.0.0.1"]
    with ThreadedWSGIServer(("127.0.0.1", 0), WSGIRequestHandler) as server:
        server.set_app(WSGIHandler())
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()
        thread.join()


def click(chrome, button, count: int) -> None:
    """Press the mouse on a button. ``count`` is 2 for the second half of a double click."""
    script = "arguments[0].scrollIntoView({block: 'center'}); return arguments[0].getBoundingClientRect()"
    box = chrome.execute_script(script, button)
    place = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
    for kind in ("mousePressed", "mouseReleased"):
        chrome.execute_cdp_cmd(
            "Input.dispatchMouseEvent", {"type": kind, "button": "left", "clickCount": count, **place}
        )


def submissions_of_a_double_click(chrome, button) -> int:
    chrome.execute_script(COUNT_SUBMISSIONS)
    click(chrome, button, 1)
    click(chrome, button, 2)
    return chrome.execute_script("return window.submissions")


def test_a_double_click_on_kill_stops_one_node(switched, site_url, chrome):
    chrome.get(f"{site_url}status/")
    first, second, _ = chrome.find_elements("css selector", "td.switch button")
    wait = WebDriverWait(chrome, 60, 0.05)
    click(chrome, second, 1)
    wait.until(lambda _: switched["n2"].done)
    # On a narrow screen, a longer headline can push the row above under the mouse.
    click(chrome, first, 2)
    wait.until_not(lambda _: chrome.find_elements("css selector", "[aria-busy]"))
    assert [node.done for node in switched.values()] == [[], ["killed"], []]


def test_enter_twice_on_kill_does_not_start_the_node_again(switched, site_url, chrome):
    chrome.get(f"{site_url}status/")
    button = chrome.find_elements("css selector", "td.switch button")[1]
    # The second Enter follows as soon as the answer to the first has arrived and changed the page.
    press_again = """
    const [button, real] = [arguments[0], window.fetch];
    window.fetch = async (url, options) => {
      const answer = await real(url, options);
      if (options.method !== "POST") { window.fetch = real; button.click(); window.isPressedAgain = true; }
      return answer;
    };
    """
    chrome.execute_script(press_again, button)
    button.send_keys("\n")
    wait = WebDriverWait(chrome, 60, 0.05)
    wait.until(lambda _: chrome.execute_script("return window.isPressedAgain"))
    wait.until_not(lambda _: chrome.find_elements("css selector", "[aria-busy]"))
    assert switched["n2"].done == ["killed"]


def test_messages_do_not_move_another_kill_button_under_the_mouse(switched, site_url, chrome):
    chrome.get(f"{site_url}status/")
    button = chrome.find_element("css selector", "td.switch button")
    place_before = button.location
    chrome.execute_script(SHOW_MESSAGES)
    assert button.location == place_before


def test_save_sends_its_form_once(site_url, chrome):
    for path in ("bookmarks/new/?module=json", "module/json/tip/"):
        chrome.get(site_url + path)
        assert submissions_of_a_double_click(chrome, chrome.find_element("css selector", ".actions button")) == 1


def test_enter_twice_sends_a_form_once_until_it_is_changed(site_url, chrome):
    for path, name in (("bookmarks/new/", "module"), ("module/json/tip/", "tip")):
        chrome.get(site_url + path)
        chrome.execute_script(COUNT_SUBMISSIONS)
        for text, submissions in (("json\n\n", 1), (".decoder\n\n", 2)):
            chrome.find_element("name", name).send_keys(text)
            assert chrome.execute_script("return window.submissions") == submissions


def test_save_in_the_admin_sends_its_form_once(address, chrome):
    chrome.get(f"{address}admin/reader/bookmark/add/")
    chrome.find_element("name", "username").send_keys("ada")
    chrome.find_element("name", "password").send_keys("only for this test\n")
    save = WebDriverWait(chrome, 60, 0.05).until(lambda _: chrome.find_element("name", "_save"))
    assert submissions_of_a_double_click(chrome, save) == 1


def test_invalidate_and_delete_in_the_admin_send_their_forms_once(address, chrome):
    chrome.get(address)  # caches the catalogue
    store = f"{address}admin/django_keyspace/store/default/"
    chrome.get(store)
    chrome.find_element("name", "username").send_keys("ada")
    chrome.find_element("name", "password").send_keys("only for this test\n")
    tag = WebDriverWait(chrome, 60, 0.05).until(lambda _: chrome.find_element("name", "tag"))
    chrome.execute_script(COUNT_SUBMISSIONS)
    tag.send_keys("modules\n\n")
    assert chrome.execute_script("return window.submissions") == 1

    key = b":1:catalogue".hex()
    for page, button in (("key/", "button[name=tag]"), ("key/delete/", ".keyspace [type=submit]")):
        chrome.get(f"{store}{page}?key={key}")
        assert submissions_of_a_double_click(chrome, chrome.find_element("css selector", button)) == 1
