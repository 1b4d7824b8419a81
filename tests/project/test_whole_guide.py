"""The shop of docs/start/guide.md does what the page says, from its first page to three nodes."""

import json
import re
import shlex
import shutil
import socket
import sqlite3
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from django_keyspace.tools.archive.history import Archive
from django_keyspace.tools.archive.times import format_time
from tests.project.reader import PAGE, Reader
from tests.support.doc_pages import blocks, read
from tests.support.waiting import await_condition


class Visitor:
    """A browser with cookies of its own."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())

    def open(self, path: str, form: bytes | None = None) -> str:
        await_condition(self.finds_the_site, 120)
        try:
            response = self.opener.open(f"http://127.0.0.1:{self.port}{path}", form, timeout=120)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            assert response.status in (200, 409), path
            return response.read().decode()

    def finds_the_site(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def press_button(self, path: str) -> str:
        ((action, token),) = re.findall(r'action="(.+?)".*value="(\w+)"', self.open(path))
        return self.open(action, f"csrfmiddlewaretoken={token}".encode())

    def buy(self) -> str:
        self.press_button("/products/1/")
        return self.press_button("/cart/")


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    with closing(Reader(tmp_path)) as reader:
        yield reader


def evaluate(reader: Reader, expression: str, manage: str = "shop-manage") -> str:
    return reader.type(f'{manage} shell -v0 -c "print({expression})"').strip()


def await_receipts(reader: Reader, receipts: list[str], manage: str = "shop-manage") -> None:
    expression = "[order.receipt for order in Order.objects.order_by('pk')]"
    await_condition(lambda: evaluate(reader, expression, manage) == str(receipts), 120)


RIVAL_CALLS = """
from concurrent.futures import ThreadPoolExecutor
from shop.billing import count_call
tenants = [Tenant.objects.create(name=name, quota=quota) for name, quota in [("Acme", 5), ("Initech", 20)]]
with ThreadPoolExecutor(4) as pool:
    calls = [pool.submit(count_call, tenant) for tenant in tenants * 8]
print([type(call.exception()).__name__ for call in calls if call.exception()])
Usage.objects.update(month="2020-02-01")
Usage.objects.create(tenant_id=1, month="2020-01-01", calls=2)
count_call(tenants[0])
"""
EVERY_SECOND = """# mysite/hasty.py
from mysite.settings import *
TASKS["default"]["OPTIONS"]["schedules"]["invoices"]["cron"] = "* * * * * *"
"""


def bill_tenants(reader: Reader) -> None:
    reader.follow("Tenants, quotas and invoices")
    refusals = reader.type(f"python manage.py shell -v0 -c {shlex.quote(RIVAL_CALLS)}")
    assert refusals.strip() == str(["OverQuota"] * 3)

    reader.carry_out(EVERY_SECOND)
    reader.type("python manage.py keyspace_worker --concurrency 2 --settings mysite.hasty")
    invoices = "sorted(Invoice.objects.values_list('tenant_id', 'number', 'calls'))"
    await_condition(lambda: evaluate(reader, invoices, "python manage.py") == "[(1, 1, 2), (1, 2, 5), (2, 1, 8)]", 120)
    reader.stop("keyspace_worker")
    # The current month is not billed yet.
    assert evaluate(reader, "Usage.objects.get().calls", "python manage.py") == "1"


def develop(reader: Reader) -> None:
    ada = Visitor(reader.site_port)

    def reload_site() -> None:
        reader.stop("runserver")
        reader.type("python manage.py runserver")

    reader.follow("Set up")
    reader.follow("A cached page")
    assert "Tea</a>: $5" in ada.open("/")
    # A write that bypasses Django shows that the page comes from the cache.
    with closing(sqlite3.connect(reader.project / "db.sqlite3")) as database:
        database.executescript("UPDATE shop_product SET price = 9")
    assert "Tea</a>: $5" in ada.open("/")
    for price in (6, 5):
        evaluate(reader, f"Product.objects.update(price={price})", "python manage.py")
        assert f"Tea</a>: ${price}" in ada.open("/")

    for heading in ("A counter", "Sessions", "Stock and orders", "A job", "A checkout"):
        reader.follow(heading)
    reload_site()
    assert "viewed 1 times" in ada.open("/products/1/")
    assert "viewed 2 times" in ada.open("/products/1/")
    assert "Items in your cart: 1" in ada.press_button("/products/1/")
    reader.type("python manage.py keyspace_clear --alias default --yes")
    assert ada.press_button("/cart/") == "Your order has the number 1."

    buyers = [Visitor(reader.site_port) for _ in range(5)]
    with ThreadPoolExecutor(5) as pool:
        answers = list(pool.map(Visitor.buy, buyers))
    assert answers.count("Sold out.") == 3
    for buyer, answer in zip(buyers, answers, strict=True):
        items_left = 1 if answer == "Sold out." else 0
        assert f"Items in your cart: {items_left}" in buyer.open("/cart/")
    await_receipts(reader, ["Received $5. Thank you!"] * 3, "python manage.py")
    reader.stop("keyspace_worker")
    reader.stop("runserver")

    bill_tenants(reader)
    assert "Ran 3 tests" in reader.follow("Tests")
    assert evaluate(reader, "Order.objects.count(), Stock.objects.get().left", "python manage.py") == "3 0"


def await_archive(reader: Reader) -> str:
    """Wait for a point that has all writes so far, and return a time that selects it."""
    folder = str(reader.root / "backup/shop/records")
    code = "from django.core.cache import caches; print(caches['records'].status()['revision'])"
    revision = int(reader.type(f'shop-manage shell -v0 -c "{code}"'))
    await_condition(lambda: Archive(folder).latest().point.revision >= revision, 120)
    return format_time(Archive(folder).latest().point.time_ms, None)


def lose_the_host_and_restore(reader: Reader) -> None:
    await_archive(reader)
    reader.ship()
    for job in re.findall(r"^0 \S+ \* \* \* shop (.*)", PAGE, re.MULTILINE):
        assert reader.type(job.replace("/backup/", "backup.example.org:/backup/")) == ""
    for unit in ("shop", "shop-worker", "shop-backup"):
        reader.kill(unit)
    # The SQL database has a backup of its own.
    for folder in ("var/lib/shop/cache", "var/lib/shop/records", "backup/shop/records"):
        shutil.rmtree(reader.root / folder)
    said = reader.follow("Restore")
    assert "is intact" in said and "1 orders" in said


def undo_a_bad_update(reader: Reader, visitor: Visitor) -> None:
    """Follow docs/operate/backups.md, with three orders: one too small to be hit, one hit, and a later one."""
    evaluate(reader, "Order.objects.create(product_ids=[], total=25, receipt='by hand')")
    before = await_archive(reader)
    evaluate(reader, "Order.objects.filter(total__gte=10).update(total=0)")
    evaluate(reader, "Order.objects.filter(total=0).update(receipt='edited since')")
    assert "Your order" in visitor.buy()
    await_archive(reader)
    texts = [block.text for block in blocks(read("docs/operate/backups.md"))]
    unpack, module, loop = (
        next(text for text in texts if words in text) for words in ("--until", "import *", "for old")
    )
    reader.type(unpack.strip().replace("python manage.py", "shop-manage").replace("2027-01-09 14:05", before))
    reader.carry_out("# mysite/rescue.py\n" + module.replace(": N}", ": 0}"))
    reader.type(f"shop-manage shell --settings mysite.rescue -c {shlex.quote(loop)}")
    assert evaluate(reader, "[order.total for order in Order.objects.order_by('pk')]") == "[4, 25, 4]"
    assert evaluate(reader, "Order.objects.filter(receipt='edited since').delete()[0]") == "1"


def operate(reader: Reader) -> None:
    ada, bob = Visitor(reader.site_port), Visitor(reader.site_port)
    receipt = "Received $4. Thank you!"
    # These checks are about this machine, and about the console as the mailer of Django 6.1's template.
    reader.carry_out("# mysite/settings.py\nSILENCED_SYSTEM_CHECKS = ['keyspace.W011', 'keyspace.W024', 'mail.E001']")
    assert "(keyspace." not in reader.follow("Deploy")
    assert ada.buy() == "Your order has the number 1."
    await_receipts(reader, [receipt])
    assert {path.name for path in (reader.root / "var/lib/shop").iterdir()} == {"cache", "records", "db.sqlite3"}

    with pytest.raises(AssertionError, match="KeyError: 'SHOP_DATA'"):
        reader.type("python manage.py migrate")
    reader.type("SHOP_DEVELOPMENT=1 python manage.py check")

    assert "OK: " in reader.follow("Back up")
    lose_the_host_and_restore(reader)
    undo_a_bad_update(reader, ada)
    await_receipts(reader, [receipt] * 2)

    # A cart and a job wait in the folder while the data moves.
    reader.stop("shop-worker")
    assert "Your order" in ada.buy()
    bob.press_button("/products/1/")
    assert evaluate(reader, "Order.objects.filter(receipt='').count()") == "1"
    reader.follow("Move to three nodes")
    (reader.root / "var/lib/shop/records").rename(reader.root / "former-records")
    await_receipts(reader, [receipt] * 3)

    status = reader.type("shop-manage keyspace_status --alias records")
    reader.kill(re.findall(r"^\s*(n\d) .* leader ", status, re.MULTILINE)[0])
    assert "Your order" in bob.press_button("/cart/")
    await_receipts(reader, [receipt] * 4)
    assert evaluate(reader, "Stock.objects.get().left") == "96"
    assert "Ran 3 tests" in reader.type("shop-manage test")

    # The archive has followed the move and the failover, and still has the folder's history.
    await_archive(reader)
    reader.ship()
    shipped = "backup.example.org:/backup/shop/records"
    first_time = json.loads(reader.type(f"shop-manage keyspace_restore {shipped} --check --json"))["periods"][0][0]
    (rollback,) = re.findall("^python manage.py (.* --replace)$", read("docs/operate/backups.md"), re.MULTILINE)
    rollback = rollback.replace("/backup/shop/records", shipped)
    for until, content in (("", "4 96"), (f"--until '{first_time}'", "1 99")):
        reader.type(f"shop-manage {re.sub('--until ".+?"', until, rollback)} --yes")
        assert evaluate(reader, "Order.objects.count(), Stock.objects.get().left") == content


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.timeout(600)
@pytest.mark.skipif(sys.platform == "win32", reason="the guide deploys to Linux")
@pytest.mark.skipif(not shutil.which("rsync"), reason="rsync is not installed")
def test_the_guide_from_start_to_end(reader: Reader) -> None:
    develop(reader)
    operate(reader)
    assert reader.unread == []


def test_the_guide_sets_no_options_but_those_of_its_tasks() -> None:
    alias, schedules = re.findall("(?:OPTIONS|TIMEOUT|KEYSPACE =).*", PAGE)
    assert alias == 'OPTIONS": {"alias": "records"},'
    assert schedules.startswith('OPTIONS"]["schedules"] = ')
