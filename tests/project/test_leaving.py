"""The recipes for leaving in docs/howto/leave.md move a site's data, which it then reads without this package."""

import shutil

import pytest

from benchmarks.peers import memcached_server, redis_server
from benchmarks.servers import Workspace
from tests.project.site import Site
from tests.support.doc_pages import blocks, read

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive]

PAGE = list(blocks(read("docs/howto/leave.md")))
NEW_ALIAS, SCRIPT, SQL_MODEL = (block.text for block in PAGE if block.language == "python")
DUMP, LOAD = (block.text for block in PAGE if block.language == "sh")
(SESSIONS,) = (block.text for block in blocks(read("docs/start/sessions.md")) if "SESSION_ENGINE" in block.text)
WITHOUT_PACKAGE = "INSTALLED_APPS.remove('django_keyspace'); import sys; sys.modules['django_keyspace'] = None\n"

IMPORTS = """
from decimal import Decimal
from django.core.cache import caches
from django.test import Client
cache, browser = caches["records"], Client(SERVER_NAME="localhost")
values = {"count": 41, "none": None, "größe": b"\\xff", "cart": {"tea": Decimal("1.50")}, "page": "x" * 50_000}
"""
FILL = """
browser.force_login(User.objects.create_superuser("ada"))
cache.set_many(values, None)
cache.set("hour", 1, 3600)
cache.sadd("members", 1)
caches["default"].set("tagged", 1, tags="prices")
print(browser.cookies["sessionid"].value)
"""
READ = """
assert browser.get("/admin/").status_code == 302
browser.cookies["sessionid"] = {cookie!r}
assert browser.get("/admin/").status_code == 200
assert cache.get_many([*values, "tagged", "members"]) == values
assert cache.incr("count") == 42
redis = cache._cache.get_client()
assert redis.ttl(":1:cart") == -1 and 3000 < redis.ttl(":1:hour") <= 3600
"""


@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
def test_sessions_and_values_move_to_redis(tmp_path):
    site = Site(tmp_path, has_model=False, settings=SESSIONS)
    site.manage("migrate")
    cookie = site.shell(IMPORTS + FILL)
    with Workspace(tmp_path) as workspace:
        site.configure(NEW_ALIAS.replace("6379", str(redis_server(workspace, "redis").port)))
        assert site.shell(SCRIPT).splitlines() == ["Not copied: members", "Copied: 7"]
        assert site.shell(SCRIPT.replace('"records"', '"default"')) == "Copied: 0"
        site.configure(WITHOUT_PACKAGE + "CACHES = dict.fromkeys(CACHES, CACHES['new'])")
        site.configure("SESSION_ENGINE = 'django.contrib.sessions.backends.cache'")
        site.shell(IMPORTS + READ.format(cookie=cookie))


@pytest.mark.skipif(not shutil.which("memcached"), reason="needs memcached")
def test_a_refused_value_does_not_keep_the_others_from_moving(tmp_path):
    site = Site(tmp_path, has_model=False, settings=SESSIONS)
    site.shell(IMPORTS + "cache.set_many({'big': 'x' * 2_000_000, **values})")
    with Workspace(tmp_path) as workspace:
        backend = "django.core.cache.backends.memcached.PyMemcacheCache"
        port = memcached_server(workspace, "memcached", 16).port
        site.configure(f"CACHES['new'] = {{'BACKEND': {backend!r}, 'LOCATION': '127.0.0.1:{port}'}}")
        refusal, total = site.shell(SCRIPT).splitlines()
        assert refusal.startswith("Not copied: big ")
        assert total == "Copied: 5"
        site.shell(IMPORTS + "assert caches['new'].get_many(values) == values")


VISIT = """

import uuid

class Visit({base}.Model):
    page = models.CharField(max_length=20)
    day = models.DateField()
    at = models.DateTimeField(auto_now=True)
    token = models.UUIDField(default=uuid.uuid4)
    paid = models.DecimalField(max_digits=6, decimal_places=2, null=True)
    took = models.DurationField()
    data = models.JSONField()
    raw = models.BinaryField()
    {key}
"""
CREATE = """
from datetime import date, timedelta
from shop.models import Visit
Player.objects.bulk_create([Player(name=name, score=len(name)) for name in ("gone", "ada", "Zoë\\u2028")])
Player.objects.get(name="gone").delete()
Visit.objects.create(page="/", day=date(2030, 1, 2), paid="1.50", took=timedelta(seconds=1.5), data={"a": [None]}, raw=b"\\xff")
"""
SHOW = "from shop.models import Visit; print(ascii([*Player.objects.order_by('pk').values(), *Visit.objects.values()]))"


def run(site, commands):
    for line in commands.splitlines():
        site.python(*line.split()[1:])


def test_objects_move_to_sql(tmp_path):
    site = Site(tmp_path, has_model=True)
    visit = VISIT.format(base="kv", key="class Meta: using, key, timeout = 'records', ('page', 'day'), 3600")
    site.write("shop/models.py", (tmp_path / "shop/models.py").read_text() + visit)
    before = site.shell(CREATE + SHOW)
    run(site, DUMP.replace("shop.Player", "shop.Player shop.Visit"))
    shutil.rmtree(tmp_path / "shop")
    site.configure(WITHOUT_PACKAGE + "del CACHES")
    (tmp_path / "shop").mkdir()
    site.write("shop/__init__.py", "")
    site.write(
        "shop/models.py", SQL_MODEL + VISIT.format(base="models", key="pk = models.CompositePrimaryKey('page', 'day')")
    )
    run(site, LOAD)
    assert site.shell(SHOW + "; print(Player.objects.create(name='new').pk)").splitlines() == [before, "4"]
