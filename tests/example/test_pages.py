"""The pages, as a visitor gets them."""

import re
from datetime import timedelta

import pytest
from django.conf import settings
from django.core.cache import cache
from django.core.cache.utils import make_template_fragment_key
from django.test import Client
from django.utils import timezone

from tests.example.markup import Balance, text_of, token_of


def test_a_page_is_rendered_once_and_its_views_count(browser):
    cold = browser.get("/module/colorsys/")
    warm = browser.get("/module/colorsys/")
    assert (cold["X-Page-Cache"], warm["X-Page-Cache"]) == ("miss", "hit")
    assert "rgb_to_hls" in text_of(cold)
    assert '<dd id="views">1</dd>' in text_of(cold)
    assert '<dd id="views">2</dd>' in text_of(warm)
    assert cache.get("views:colorsys") == 2
    assert cache.ttl("views:colorsys") is None
    assert cache.keys("*:colorsys") == ["cold:colorsys", "page:colorsys", "views:colorsys"]


def test_head_counts_no_view(browser):
    assert browser.head("/module/colorsys/").status_code == 200
    assert cache.get("views:colorsys") is None


def test_recently_read_belongs_to_the_visitor(browser):
    for name in ("colorsys", "this_is_no_module", "stat", "colorsys"):
        browser.get(f"/module/{name}/")
    recent = re.search(r'id="recent">(.*?)</ul>', text_of(browser.get("/")))
    assert recent is not None
    assert re.findall(r">([\w.]+)</a>", recent[1]) == ["colorsys", "stat"]
    assert 'id="recent"' not in text_of(Client().get("/"))


def test_recently_read_keeps_eight(browser):
    from reader.models import Read

    browser.get("/module/colorsys/")
    token = token_of(browser)
    minutes = [timezone.now() - timedelta(minutes=number + 1) for number in range(9)]
    Read.objects.bulk_create(
        [Read(visitor=token, module=f"module{number}", read_at=at) for number, at in enumerate(minutes)]
    )
    browser.get("/module/stat/")
    kept = ["stat", "colorsys", *(f"module{number}" for number in range(6))]
    assert [read.module for read in Read.objects.filter(visitor=token).order_by("-read_at")] == kept


def test_most_read_is_in_order(browser):
    cache.set_many({"views:json": 5, "views:os": 12, "views:abc": 5}, None)
    names = re.findall(r'<th scope="row"><a href="/module/(\w+)/">', text_of(browser.get("/most-read/")))
    assert names == ["os", "abc", "json"]


def test_the_module_list_is_made_of_cached_fragments(browser, monkeypatch):
    from reader import catalogue

    first = text_of(browser.get("/"))
    assert 'href="/module/json/"' in first
    monkeypatch.setattr(catalogue, "all_modules", lambda: pytest.fail("the fragment was made again"))
    assert text_of(browser.get("/")) == first


def test_search(browser):
    found = text_of(browser.get("/", {"q": "JSON"})).partition("<aside")[0]
    assert re.findall(r'<li><a href="/module/([\w.]+)/">', found)[0] == "json"
    nothing = text_of(browser.get("/", {"q": '"><script>alert(1)</script>'}))
    assert "<script>" not in nothing
    assert "Nothing by that name" in nothing


def test_searches_are_limited_by_address(browser, site):
    site.READER = {**site.READER, "searches_per_minute": 3}
    assert [browser.get("/?q=x").status_code for _ in range(5)] == [200, 200, 200, 429, 429]
    refused = browser.get("/?q=x")
    assert 1 <= int(refused["Retry-After"]) <= 60
    assert browser.get("/?q=x", REMOTE_ADDR="127.0.0.2").status_code == 200
    assert browser.get("/").status_code == 200


def test_further_requests_do_not_extend_the_limit(browser, site):
    site.READER = {**site.READER, "searches_per_minute": 1}
    browser.get("/?q=x")
    first_ttl_s = cache.ttl("limit:search:127.0.0.1")
    browser.get("/?q=x")
    assert cache.ttl("limit:search:127.0.0.1") <= first_ttl_s


def test_cache_page_keeps_the_whole_response(browser):
    first = browser.get("/python/")
    assert text_of(browser.get("/python/")) == text_of(first)
    assert cache.count(prefix="views.decorators.cache.") >= 1
    cache.clear()
    assert text_of(browser.get("/python/")) != text_of(first)


def test_cache_page_reports_the_contents(browser):
    browser.get("/module/colorsys/")
    browser.get("/module/colorsys/")
    page = text_of(browser.get("/cache/?keys=pages"))
    assert ">page:colorsys<" in page
    assert re.search(r'<a href="/module/colorsys/">colorsys</a></th><td class="number">[\d,]+</td>', page)
    assert re.search(r"<dt>Hits</dt><dd>[1-9][\d,]*</dd>", page)


@pytest.mark.parametrize("family", ["limits", "nonsense", ""])
def test_keys_that_are_secret_are_not_listed(browser, family):
    browser.get("/module/colorsys/")
    browser.get("/?q=x")
    page = text_of(browser.get(f"/cache/?keys={family}"))
    assert token_of(browser) not in page
    assert "127.0.0.1" not in page.replace(settings.CACHES["default"]["LOCATION"], "")
    assert 'id="listed"' not in page


def test_forgetting_drops_rendered_pages_only(browser):
    browser.get("/module/colorsys/")
    browser.get("/")
    fragment = make_template_fragment_key("module-groups")
    assert cache.tags_of(fragment) == ["modules"]
    assert browser.get("/cache/forget/").status_code == 405
    assert browser.post("/cache/forget/")["Location"] == "/cache/?forgot=1"
    assert cache.get_many(["page:colorsys", fragment]) == {}
    assert cache.get("views:colorsys") == 1
    assert 'id="recent"' in text_of(browser.get("/"))


def test_forgotten_pages_are_not_counted_or_listed(browser):
    def count(title):
        return re.search(rf'{title}[^"]*"roomy">.*?"number">(\d+)<', browser.get("/cache/").text)[1]

    browser.get("/module/colorsys/")
    assert count("Rendered pages") == "1"
    browser.post("/cache/forget/")
    assert (count("Rendered pages"), count("View counters"), count("Invalidated")) == ("0", "1", "2")
    page = browser.get("/cache/?keys=pages").text
    assert "No page is cached" in page and "page:colorsys" not in page


def test_forgetting_requires_a_csrf_token(site):
    assert Client(enforce_csrf_checks=True).post("/cache/forget/").status_code == 403


@pytest.mark.parametrize(
    "path",
    ["/nowhere/", "/module/antigravity/", "/module/reader.views/", "/module/json.nope/", "/static/nothing.css"],
)
def test_unknown_page_is_a_clean_404(browser, path):
    response = browser.get(path)
    assert response.status_code == 404
    assert "Not found" in text_of(response)


def test_static_files_are_those_of_the_site_and_no_others(browser):
    style = browser.get("/static/reader.css")
    assert (style.status_code, style["Content-Type"]) == (200, "text/css")
    assert style.getvalue()  # also closes the file
    assert browser.get("/static/../views.py").status_code == 400


def test_a_module_that_cannot_be_imported_has_a_clean_page(browser):
    response = browser.get("/module/django.contrib.auth.models/")
    assert response.status_code == 200
    assert "ImproperlyConfigured" in text_of(response)
    assert "Traceback" not in text_of(response)
    assert cache.get("views:django.contrib.auth.models") is None


@pytest.mark.parametrize(
    "path", ["/", "/?q=json", "/module/json/", "/most-read/", "/bookmarks/", "/python/", "/cache/?keys=views", "/nope"]
)
def test_every_page_is_well_formed_and_self_contained(browser, path):
    browser.get("/module/colorsys/")
    response = browser.get(path)
    page = text_of(response)
    balance = Balance()
    balance.feed(page)
    balance.close()
    assert balance.open == []
    assert len(balance.ids) == len(set(balance.ids))
    assert re.findall(r'<link[^>]* href="([^"]+)"', page) == ["/static/icon.svg", "/static/reader.css"]
    assert page.count("<script") == len(re.findall(r'<script src="/static/(?:complete|single_click)\.js"', page))
    assert " style=" not in page
    assert page.count("<h1") == 1
    assert '<html lang="en">' in page
    assert "default-src 'none'" in response["Content-Security-Policy"]
    assert response["X-Content-Type-Options"] == "nosniff"


def test_a_cache_that_fails_is_a_clean_page_and_not_a_traceback(site, monkeypatch):
    from reader import views

    def fail(*arguments, **options):
        raise ConnectionError("no node here")

    monkeypatch.setattr(views, "get_most_read", fail)
    response = Client(raise_request_exception=False).get("/most-read/")
    assert response.status_code == 500
    assert "Something went wrong" in text_of(response)
    assert "no node here" not in text_of(response)


def test_cache_and_status_show_the_same_figures(browser):
    cache.set("page:stat", "x", tags="modules")
    page, tiles = browser.get("/cache/").text, browser.get("/status/data/").json()["tiles"]
    assert f"<dt>Records</dt><dd>{tiles['Records']}<" in page
    assert f"{tiles['Size']} <small>of {tiles['Size limit']}<" in page


def test_a_search_finds_a_module_inside_a_package_first(browser):
    full_names = ["os.path", "collections.abc", "unittest.mock", "xml.etree.ElementTree", "django.db"]
    name_by_text = {name: name for name in full_names} | {
        "mock": "unittest.mock",
        "ElementTree": "xml.etree.ElementTree",
        "etree.elementtree": "xml.etree.ElementTree",
        "json": "json",  # and not django.core.serializers.json
    }
    for text, name in name_by_text.items():
        page = text_of(browser.get("/", {"q": text}))
        assert re.findall(r'<li><a href="/module/([\w.]+)/">', page)[:1] == [name], text
        assert "Did you mean" not in page, text


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("emal", "email"),  # it occurs in "tracemalloc"
        ("os.pth", "os.path"),
        ("json.loads", "json"),
        ("json.decodr", "json.decoder"),
        ("jsno.decoder", "json.decoder"),
        ("xml.etre.elementtree", "xml.etree.ElementTree"),
    ],
)
def test_a_search_for_a_misspelled_name_suggests_the_right_one(browser, text, name):
    assert f'Did you mean <a href="/module/{name}/">' in text_of(browser.get("/", {"q": text}))


def test_a_module_that_is_another_name_for_one_has_a_page(browser):
    assert "abspath" in text_of(browser.get("/module/os.path/"))
