"""Completion, "did you mean" and tips. ``demo --check`` also tries them on nodes, and with concurrent visitors."""

import re

import pytest
from django.core.cache import caches

from django_keyspace.exceptions import NotSupported

TIP = "/module/stat/tip/"


def suggestions(response):
    return re.findall(r">(\w+)</a>", "".join(re.findall(r'id="similar">(.*?)</p>', response.text)))


@pytest.mark.slow
def test_names_ignore_case_and_survive_clearing(browser):
    for alias in ("default", "records", "default"):
        caches[alias].clear(everything=True)
        assert browser.get("/complete/?q=CPRO").json() == {"names": ["cProfile"]}
        assert suggestions(browser.get("/?q=Asyncoi"))[0] == "asyncio"
        assert suggestions(browser.get("/module/type/"))[0] == "types"
    browser.post("/cache/forget/")
    assert len(browser.get("/complete/").json()["names"]) == 10


@pytest.mark.filterwarnings("error")
def test_odd_input_finds_nothing(browser):
    for text in ("no such thing", "\0\n\0\0\0", "\N{SNAKE}" * 2000, "*****"):
        assert browser.get("/complete/", {"q": text}).json() == {"names": []}
        assert suggestions(browser.get("/", {"q": text})) == []


def test_search_works_without_the_search_extra(browser, monkeypatch):
    def refuse(*arguments, **options):
        raise NotSupported("Install the search extra.")

    monkeypatch.setattr(type(caches["records"]), "match_similar", refuse)
    assert "Nothing by that name" in browser.get("/?q=asyncoi").text


def test_a_stale_edit_does_not_overwrite_a_tip(browser):
    assert browser.post(TIP, {"seen": "", "tip": "<first>"}).status_code == 302
    caches["default"].clear()
    conflict = browser.post(TIP, {"seen": "", "tip": "second"})
    assert conflict.status_code == 409
    assert 'name="seen" value="&lt;first&gt;"' in conflict.text and 'value="second"' in conflict.text
    assert "&lt;first&gt;" in browser.get("/module/stat/").text
    assert caches["records"].ttl("tip:stat") is None
    assert browser.post(TIP, {"seen": "<first>", "tip": ""}).status_code == 302
    assert 'id="tip"' not in browser.get("/module/stat/").text


def test_an_invalid_tip_changes_nothing(browser):
    for tip in ("x" * 201, "two\nlines", "\0"):
        assert browser.post(TIP, {"tip": tip}).status_code == 422
    assert browser.post("/module/no_such_module/tip/", {"tip": "x"}).status_code == 404
    assert caches["records"].count("tip:") == 0


def test_a_tip_that_is_sent_twice_is_no_conflict(browser):
    assert [browser.post(TIP, {"seen": "", "tip": tip}).status_code for tip in ("Mine", "Mine", "Other")] == [
        302,
        302,
        409,
    ]
