"""Tests of the page, on a folder, a node and a cluster. ``test_dashboard.py`` runs them with the settings beside it."""

import html
import os
import re
import shutil
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.contrib.admin.models import DELETION, LogEntry
from django.contrib.auth.models import Permission, User
from django.core.cache import caches
from django.test import Client, override_settings
from django.urls import reverse
from django.utils.safestring import mark_safe

from django_keyspace.dashboard.charts import polylines
from django_keyspace.dashboard.masking import mask
from django_keyspace.operations import MODELS_BASE
from django_keyspace.store.stats import fill_history
from django_keyspace.store.stats.slow_calls import note_in_folder
from django_keyspace.testing import running_cluster, running_node
from django_keyspace.tools.top import Top
from tests.management.conftest import KINDS, Place, alias_at, one_node, place_of, three_nodes

__all__ = ["one_node", "three_nodes"]
pytestmark = [
    pytest.mark.django_db,
    pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning"),
]

HOSTILE = "<script>alert(1)</script>\x1b[2J\"'"


def caches_at(location: str) -> Any:
    entry = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": location}
    return override_settings(
        CACHES={"default": entry, "other": {"BACKEND": "django.core.cache.backends.dummy.DummyCache"}}
    )


@pytest.fixture(params=KINDS)
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Place]:
    with place_of(request.param, request, tmp_path / "place") as found, caches_at(found.location):
        yield found


def client_of(*permissions: str, superuser: bool = False) -> Client:
    user = User.objects.create(username="ada", is_staff=True, is_superuser=superuser)
    user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
    client = Client()
    client.force_login(user)
    return client


STORE = "/admin/django_keyspace/store/default/"


def key_page(name: str, page: str = "key/") -> str:
    return f"{STORE}{page}?key={caches['default']._key(name, None).hex()}"


def test_store_and_key_pages(place: Place) -> None:
    caches["default"].set_many({f"news:{number}": "x" * 50 for number in range(60)})
    caches["default"].get("news:1")
    client = client_of("view_store")
    index = client.get(reverse("admin:django_keyspace_store_changelist")).content.decode()
    assert "default" in index and "The shop's own admin" in html.unescape(index) and "other" not in index
    page = client.get(STORE, {"prefix": "news:"}).content.decode()
    for text in ("<strong>OK</strong>", "news:10", ":1:news:", 'rel="next"', "50 B"):
        assert text in page, text
    assert ("leader" in page) is (place.kind == "cluster")
    key = client.get(key_page("news:1")).content.decode()
    assert "x" * 50 in key and "Delete" not in key


def test_the_list_counts_the_records_of_each_alias(place: Place) -> None:
    caches["default"].set_many({"a": 1, "b": 2})
    place.put("of another alias", "x", 1)
    place.put("player", "x", MODELS_BASE)
    client = client_of("view_store")
    assert b">2 <small>and 1 for models" in client.get(reverse("admin:django_keyspace_store_changelist")).content
    assert b">3 <small>and 1 for models, including index records" in client.get(STORE).content


def test_a_missing_and_a_nearly_full_store(tmp_path: Path, settings: Any) -> None:
    settings.CACHES = {"default": alias_at(tmp_path / "records", max_bytes=10**6)}
    client, pages = client_of("view_store"), (STORE, reverse("admin:django_keyspace_store_changelist"))
    assert all(b"There is no store in" in client.get(page, {"prefix": "a"}).content for page in pages)
    assert not (tmp_path / "records").exists()
    caches["default"].set("a", os.urandom(850_000))
    for page in pages:
        assert re.search("WARNING.*Non-evictable data takes", client.get(page).content.decode())


def test_a_risk_is_shown_on_both_pages(tmp_path: Path, settings: Any) -> None:
    secret_file = tmp_path / "secret"
    secret_file.touch(0o600)
    secret_file.write_text("s" * 32)
    client = client_of("view_store")
    pages = (STORE, reverse("admin:django_keyspace_store_changelist"))
    with running_node(secret_file=secret_file) as node:
        settings.CACHES = {"default": alias_at(node.location, secret="s" * 32)}
        assert not any(b"RISK" in client.get(page).content for page in pages)
        secret_file.unlink()
        for page in pages:
            assert re.search("RISK.*n1: A restart would fail", client.get(page).content.decode())


def test_misses_by_prefix(place: Place) -> None:
    ends = threading.Event()

    def miss() -> None:
        while not ends.wait(0.005):
            place.engine.execute("get", 0, b":1:<search>:pears")

    thread = threading.Thread(target=miss)
    thread.start()
    try:
        page = client_of("view_store").get(STORE, {"survey": 1}).content.decode()
    finally:
        ends.set()
        thread.join()
    largest, missing = page.split("<h3>")[:2]
    assert "search&gt;" not in largest and ":1:&lt;search&gt;:<" in missing and ">0.0 %<" in missing


@pytest.mark.parametrize(
    "naming", [{}, {"KEY_PREFIX": "a&b", "VERSION": 7}, {"KEY_FUNCTION": lambda key, *_: f"k:{key}"}]
)
def test_every_listed_prefix_is_found(naming: dict[str, Any], tmp_path: Path, settings: Any) -> None:
    entry = {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": str(tmp_path), **naming}
    settings.CACHES = {"default": entry, "carts": entry | {"OPTIONS": {"database": 1}}}
    caches["default"].set("user:1", "a user")
    caches["default"].set("old:1", "another version", version=99)
    caches["carts"].set("cart:1", "a cart")
    assert caches["default"].get("user:1")
    client = client_of("view_store")
    page = client.get(STORE).content.decode()
    assert "% <small>since the store was created" in page or "alone, since it joined the cluster" in page
    rows, values = re.findall(r'<a href="([^"]*prefix=[^"]*)#keys">(.*?)</a>', page), []
    for url, prefix in rows:
        [link] = links_to_keys(client.get(STORE, {"prefix": f" {html.unescape(prefix)} "}).content.decode())
        assert links_to_keys(client.get(url).content.decode()) == [link]
        values += re.findall('"keyspace-value">(.*?)<', client.get(link).content.decode())
    assert sorted(values) == ["a cart", "a user", "another version"]


@pytest.mark.parametrize(
    ("text", "found"),
    [("my key", ["my key"]), (" my key ", ["my key"]), ("my ", ["my key"]), (":1:my ", ["my key"]), (" m", [" my"])],
)
def test_spaces_in_a_search_count_unless_they_are_stray(text: str, found: list[str], tmp_path: Path) -> None:
    with caches_at(str(tmp_path)):
        caches["default"].set_many({"my key": 1, "mykey": 1, " my": 1})
        response = client_of("view_store").get(STORE, {"prefix": text})
        assert [row["name"] for row in response.context["search"]["rows"]] == found


def test_a_collection_is_shown_with_its_first_members(place: Place) -> None:
    caches["default"].rpush("queue", HOSTILE, *range(500))
    client = client_of("view_store")
    assert "list" in client.get(STORE, {"prefix": "queue"}).content.decode()
    page = client.get(key_page("queue")).content.decode()
    assert "list of 501 members (the first 100 are shown)" in page and "97, 98]" in page and "<script>alert" not in page


def test_charts(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    with place_of("folder", request, tmp_path / "place") as place, caches_at(place.location):
        client = client_of("view_store")
        assert "<polyline" not in client.get(STORE).content.decode()
        for number in range(1, 5):
            fill_history.add(
                place.location, {"used_bytes": 10 * number, "max_bytes": 100, "hits": 9 * number, "misses": number}
            )
        page = client.get(STORE).content.decode()
        assert (
            page.count("<polyline") == 2
            and "Fill <strong>40%</strong>" in page
            and re.search(r"Hit ratio <strong>90%</strong> <small>from \d\d \w+ [\d:]+ to \d\d \w+ [\d:]+<", page)
        )


def test_a_line_begins_and_ends_at_its_own_times() -> None:
    assert polylines([(25_000, 0), (50_000, 1)], 0, 100_000) == ("150.0,100.0 300.0,0.0",)


def test_a_cluster_names_the_node_of_its_figures(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    with place_of("cluster", request, tmp_path / "place") as place, caches_at(place.location):
        caches["default"].get("missing")
        leader = caches["default"].members()["leader"]
        page = client_of("view_store").get(STORE).content.decode()
        assert f"on node {leader} alone, since it joined the cluster" in page


def test_browsing_counts_no_hits_and_shows_no_session(place: Place) -> None:
    cache = caches["default"]
    cache.set("django.contrib.sessions.cached_dbabc", {"code": "SECRET"})
    cache.set("hashed", {"_auth_user_id": "1", "code": "SECRET"})
    cache.hset("cart", "tea", "ORDINARY")
    cache.zadd("scores", {"ada": 1})
    client = client_of("view_store")
    before = cache.status()
    pages = client.get(STORE, {"prefix": ""}).content.decode() + client.get(key_page("hashed")).content.decode()
    after = cache.status()
    assert "ORDINARY" in pages and "SECRET" not in pages
    assert (after["hits"], after["misses"]) == (before["hits"], before["misses"])


def test_values_stay_text(place: Place) -> None:
    caches["default"].set_many({HOSTILE: HOSTILE, "<fragment": mark_safe("<script>alert(1)</script>")})
    client = client_of(superuser=True)
    pages = [client.get(STORE, {"prefix": prefix}) for prefix in ("<", HOSTILE)]
    pages += [
        client.get(key_page(HOSTILE)),
        client.get(key_page("<fragment")),
        client.get(key_page(HOSTILE, "key/delete/")),
    ]
    for page in pages:
        text = page.content.decode()
        assert "alert(1)" in text and "<script>alert" not in text and "\x1b" not in text
    deleted = client.post(key_page(HOSTILE, "key/delete/"), follow=True).content.decode()
    assert "was deleted" in deleted and "<script>alert" not in deleted


def test_deletion_is_confirmed_and_logged(place: Place) -> None:
    cache = caches["default"]
    cache.set("cart", 1)
    client = client_of(superuser=True)
    assert "Are you sure" in client.get(key_page("cart", "key/delete/")).content.decode()
    assert cache.get("cart") == 1 and not LogEntry.objects.exists()
    assert client.post(key_page("cart", "key/delete/")).status_code == 302
    entry = LogEntry.objects.get()
    assert cache.get("cart") is None and (entry.action_flag, entry.object_id) == (DELETION, "default")
    assert "cart" in entry.object_repr
    client.post(key_page("cart", "key/delete/"))
    assert LogEntry.objects.count() == 1
    assert "There is no such key" in client.get(key_page("cart")).content.decode()


def test_tags_are_shown_and_invalidated(place: Place) -> None:
    cache, url, session = caches["default"], f"{STORE}invalidate/", "k3x9w7q2m5z8r1t4v6y0b2n4p6s8u1j3"
    cache.set("top", "a list", tags=["prices", HOSTILE, f"cart:{session}"])
    client = client_of("view_store")
    page = client.get(key_page("top")).content.decode()
    assert "a list" in page and ">prices<" in page and "<script>alert" not in page and "Invalidate" not in page
    assert url not in client.get(STORE).content.decode() and client.post(url, {"tag": "prices"}).status_code == 403
    User.objects.update(is_superuser=True)
    page = client.get(key_page("top")).content.decode()
    assert re.findall('name="tag" value="(.*?)"', page) == ["prices"] and session not in page
    assert client.get(url, {"tag": "prices"}).status_code == 405
    assert "no current value had it" in client.post(url, {"tag": "price"}, follow=True).content.decode()
    assert "A tag must have" in client.post(url, {"tag": ""}, follow=True).content.decode()
    assert cache.get("top") == "a list"
    page = client.post(url, {"tag": " prices "}, follow=True).content.decode()
    assert (
        "The tag prices was invalidated." in page
        and "tags:" not in page
        and "(tags)" not in page
        and cache.get("top") is None
    )
    assert LogEntry.objects.filter(change_message="Invalidated the tag prices.").count() == 1
    for page in (client.get(key_page("top")).content.decode(), client.get(STORE, {"prefix": ""}).content.decode()):
        assert "(invalidated)" in page and "a list" not in page


def links_to_keys(page: str) -> list[str]:
    return re.findall(r'<th scope="row"><a href="([^"]*key=[^"]*)"', page)


def follow(client: Client, page: str, direction: str) -> str:
    link = re.search(f'rel="{direction}" href="([^"#]*)', page)
    return client.get(STORE + html.unescape(link[1])).content.decode() if link else ""


def test_paging_visits_each_key_once_in_both_directions(place: Place) -> None:
    ids = [f"{number // 7:04}ghijklmnopqrstuvwxyz{number:08}" for number in range(70)]
    names = [f"django.contrib.sessions.cache{one}" for one in ids] + [f"news:{number}" for number in range(50)]
    caches["default"].set_many(dict.fromkeys(names, 1))
    client = client_of("view_store")
    pages = [client.get(STORE, {"prefix": ""}).content.decode()]
    while page := follow(client, pages[-1], "next"):
        pages.append(page)
    assert [len(links_to_keys(page)) for page in pages] == [50, 50, 20]
    assert len(set(links_to_keys("".join(pages)))) == 120
    assert "ghijkl" not in "".join(pages) and b"ghijkl".hex() not in "".join(pages)
    second = follow(client, pages[2], "prev")
    first = follow(client, second, "prev")
    assert links_to_keys(first + second) == links_to_keys(pages[0] + pages[1]) and 'rel="prev"' not in first
    assert client.get(STORE, {"prefix": "", "after": b":1:news".hex()}).status_code == 404


@pytest.mark.parametrize(
    "pattern", ["django.contrib.sessions.cache{}", "django.contrib.sessions.cached_db{}", "{}:cart", "c:" * 35 + "{}"]
)
def test_session_ids_are_masked(pattern: str, tmp_path: Path) -> None:
    session = "k3x9w7q2m5z8r1t4v6y0b2n4p6s8u1j3"
    name, secret = pattern.format(session), session[4:12]
    with caches_at(str(tmp_path)):
        cache, client = caches["default"], client_of(superuser=True)
        cache.set(name, "-" * 60 + session)
        note_in_folder(str(tmp_path), [("get", 0, cache.make_key(name).encode())], 1.0)

        def search(prefix: str) -> str:
            return client.get(STORE, {"prefix": prefix}).content.decode()

        listing = search("")
        assert not links_to_keys(search(cache.make_key(name)[:-6]))
        [link] = links_to_keys(listing)
        assert links_to_keys(search(name)) == [link]
        assert links_to_keys(search(name[: name.index(secret) + 1])) == []
        delete = link.replace("key/", "key/delete/")
        answers = [client.get(link), client.get(delete), client.post(delete, follow=True)]
        for text in (listing, *(answer.content.decode() for answer in answers), str(LogEntry.objects.values().get())):
            assert "k3x9****" in text and secret not in text and secret.encode().hex() not in text
        assert "Slow calls" in listing and not cache.has_key(name)
        assert "no longer exists" in client.get(link, follow=True).content.decode()


def test_a_session_id_of_any_form_is_masked_after_its_prefix() -> None:
    assert mask("django.contrib.sessions.cacheAb-9Custom_Id") == "django.contrib.sessions.cacheAb-9********"


def test_breadcrumbs_have_the_markup_of_the_admin(tmp_path: Path) -> None:
    with caches_at(str(tmp_path)):
        client = client_of(superuser=True)
        pages = [client.get(url).content.decode() for url in (STORE, "/admin/auth/user/")]
    ours, theirs = (re.findall(r'<(\w+) class="breadcrumbs"', page) for page in pages)
    assert ours == theirs != []


def test_permissions(tmp_path: Path) -> None:
    with caches_at(str(tmp_path)):
        caches["default"].set("cart", 1)
        pages = [STORE, key_page("cart"), key_page("cart", "key/delete/"), "/admin/django_keyspace/store/"]
        for page in pages:
            assert "/login/" in Client().get(page)["Location"]
        nobody = client_of()
        assert [nobody.get(page).status_code for page in pages] == [403] * 4
        User.objects.all().delete()
        viewer = client_of("view_store")
        assert [viewer.get(page).status_code for page in pages] == [200, 200, 403, 200]
        assert viewer.post(pages[2]).status_code == 403 and caches["default"].get("cart") == 1
        for missing in (STORE.replace("default", "other"), f"{STORE}key/", f"{STORE}key/?key=xy"):
            assert viewer.get(missing).status_code == 404
        strict = Client(enforce_csrf_checks=True)
        strict.force_login(User.objects.create(username="eve", is_staff=True, is_superuser=True))
        assert strict.post(pages[2]).status_code == 403 and caches["default"].get("cart") == 1


def test_not_even_a_superuser_may_add_or_change_a_store() -> None:
    (app,) = client_of(superuser=True).get("/admin/django_keyspace/").context["app_list"]
    (store,) = app["models"]
    assert store["perms"] == {"add": False, "change": False, "delete": True, "view": True}


def test_an_outage_is_shown() -> None:
    with caches_at("keyspace://127.0.0.1:1/0"):
        client = client_of(superuser=True)
        for page in ("/admin/django_keyspace/store/", STORE, f"{STORE}?prefix=a"):
            answer = client.get(page)
            assert answer.status_code == 200 and "No node answers" in answer.content.decode()


def test_a_cluster_without_a_leader_is_named(settings: Any) -> None:
    with running_cluster() as cluster:
        entry = {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": cluster.location}
        settings.CACHES = {"default": entry | {"OPTIONS": {"timeout_ms": 2000}}}
        with_sql_session = client_of(superuser=True)
        with_sql_session.get("/admin/")  # its middleware keeps this engine
        with override_settings(SESSION_ENGINE="django_keyspace.sessions"):
            with_session_in_cluster = Client()
            with_session_in_cluster.force_login(User.objects.get())
            assert with_session_in_cluster.get(STORE).status_code == 200
        leader = cluster.leader()
        cluster.followers()[0].kill()
        leader.kill()

        for page in ("/admin/django_keyspace/store/", STORE):
            response = with_sql_session.get(page)
            assert response.status_code == 200
            assert "No node leads. 1 of 3 voters answer" in response.text and "errornote" not in response.text
            response = with_session_in_cluster.get(page)
            assert response.status_code == 503
            assert "The cluster has no leader." in response.text and "127.0.0.1" not in response.text


def test_page_uses_no_external_resources(tmp_path: Path) -> None:
    with caches_at(str(tmp_path)):
        caches["default"].set("a", 1)
        page = client_of(superuser=True).get(STORE).content.decode()
    links = re.findall(r'(?:src|href|action)="([^"]*)"', page)
    assert len(links) > 5 and all(link.startswith(("/", "?", "#")) and not link.startswith("//") for link in links)


@pytest.mark.skipif(shutil.which("chromium") is None, reason="Debian's package chromium is not installed")
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("is_dark", [False, True])
def test_layout_at_phone_width(is_dark: bool, live_server: Any, tmp_path: Path) -> None:
    with caches_at(str(tmp_path / "store")):
        caches["default"].set_many({f"a-long-name-of-a-key-{number}": "x" * 500 for number in range(60)})
        client_of(superuser=True)
        command = [
            "chromium",
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            f"--user-data-dir={tmp_path / 'profile'}",
        ]
        command += ["--blink-settings=preferredColorScheme=0"] if is_dark else []
        address = f"{live_server.url}/phone/?page={STORE}%3Fprefix=a"
        command += ["--virtual-time-budget=10000", "--dump-dom", address]
        done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=True)
    width, length, colour = re.search(r"<title>(.*?)</title>", done.stdout)[1].split("|")  # type: ignore[index]
    assert int(width) <= 360 and int(length) > 1_000
    assert (sum(map(int, re.findall(r"\d+", colour)[:3])) < 200) is is_dark


@pytest.mark.parametrize(
    ("key", "label"),
    [
        (b"ishop.player\0score\0!\x07!\x01", "model shop.player index score (7, 1)"),
        (b"ushop.player\0name\0@<b>\0\x01", "model shop.player unique index name ('<b>')"),
        (b"rshop.player\0!\xff", "model shop.player (255)"),
        (b"rshop.player\0", "model shop.player"),
        (b"sshop.player\0", "model shop.player sequence"),
        (b"mshop.player\0layout", "model shop.player schema layout"),
        (b"rshop.cart\0@k3x9w7q2m5z8r1t4v6y0b2n4p6s8u1j3\0\x01", "model shop.cart ('k3x9********')"),
        (b"rshop.cart\0!\x01@" + b"cut" * 40, "model shop.cart (1, ...)"),
    ],
)
def test_model_keys_are_readable(key: bytes, label: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    top = Top({}, keys=[{"key": key.decode(errors="surrogateescape")}])
    monkeypatch.setattr("django_keyspace.dashboard.sources.measure_top", lambda *_: top)
    with caches_at(str(tmp_path)):
        caches["default"].set("a", 1)
        note_in_folder(str(tmp_path), [("get", MODELS_BASE, key)], 1.0)
        page = client_of("view_store").get(STORE).text
    assert page.count(f">{html.escape(label)}<") == 2  # among the most used keys, and the slow calls
