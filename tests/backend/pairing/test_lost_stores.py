"""A site refuses a store that SQL contradicts, and no other."""

import asyncio
import shutil
import sqlite3
import threading
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest
from django.contrib.sessions.backends.cache import SessionStore
from django.db import connection, transaction

from django_keyspace.backend.pairing import rules, sql_call
from django_keyspace.backend.pairing.sql_table import SqlTable
from django_keyspace.exceptions import NoConnection, WrongStore
from django_keyspace.store.records.record import record_of
from django_keyspace.store.records.store_mark import Mark, Origin
from django_keyspace.testing import running_cluster, running_node
from tests.backend.pairing.conftest import Site
from tests.management.conftest import run
from tests.management.moves import succeed
from tests.support.waiting import await_condition


@pytest.fixture
def look_ups(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Gets an item whenever SQL is asked for a site's row."""
    sites: list[str] = []
    look_up = SqlTable.look_up

    def counting(table: SqlTable, site: str) -> Any:
        sites.append(site)
        return look_up(table, site)

    monkeypatch.setattr(SqlTable, "look_up", counting)
    return sites


def is_refused(call: Callable[[], object]) -> bool:
    try:
        call()
    except WrongStore:
        return True
    return False


CALLS: dict[str, Callable[[Site], object]] = {
    "get": lambda site: site.records.get("invoice"),
    "incr": lambda site: site.records.incr("invoice", default=0),
    "set with a timeout": lambda site: site.records.set("code", 1, 60),
    "lock": lambda site: site.records.lock("report").acquire(),
    "count": lambda site: site.members.count(),
    "aget": lambda site: asyncio.run(site.records.aget("invoice")),
    "acreate": lambda site: asyncio.run(site.members.acreate(email="bob")),
}


@pytest.mark.parametrize("on_error", ["raise", "miss"])
def test_every_call_to_an_empty_store_is_refused(live_site: Site, on_error: str) -> None:
    for name, call in CALLS.items():
        live_site.start("empty", on_error=on_error)
        assert is_refused(lambda call=call: call(live_site)), name
        assert is_refused(lambda call=call: call(live_site)), f"the second {name}"
    assert not (live_site.root / "empty").exists()


def test_the_refusal_names_both_stores_and_the_remedies(live_site: Site) -> None:
    live_site.start("empty")
    with pytest.raises(WrongStore) as refusal:
        live_site.order()
    for words in (live_site.root / "records", live_site.root / "empty", "keyspace_restore", "keyspace_adopt records"):
        assert str(words) in str(refusal.value)
    assert "restart the site" in str(refusal.value)


def test_a_redis_script_is_refused(live_site: Site, settings: Any) -> None:
    pytest.importorskip("lupa")
    redis = pytest.importorskip("redis")
    live_site.start("empty")
    entry = {"BACKEND": "django_keyspace.backend.DjangoRedisCache", "OPTIONS": {"evictable": False}}
    settings.CACHES = {"records": settings.CACHES["records"] | entry}
    with pytest.raises(redis.ResponseError, match="has lost its store"):
        live_site.records.client.get_client().eval("return redis.call('incr', KEYS[1])", 1, "invoice")


def test_commands_fail_and_migrate_does_not(live_site: Site) -> None:
    live_site.start("empty")
    live_site.migrate()
    for flags in ([], ["--alias", "records"]):
        check = run("keyspace_status", "--check", *flags)
        assert (check.code, check.out.split(" has ")[0]) == (2, "CRITICAL: The alias 'records'")
    backup = live_site.root / "backups"
    for words in (
        ["keyspace_reindex", "--skip-checks"],
        ["keyspace_backup", "--alias", "records", "--to", backup],
        ["keyspace_backup", "--all", "--to", backup],
    ):
        assert "has lost its store" in (run(*words).error or ""), words
    assert not (backup / "records.keyspace").exists()
    assert not (live_site.root / "empty").exists()


def test_the_own_store_needs_no_sql(live_site: Site, look_ups: list[str]) -> None:
    live_site.start()
    assert live_site.order() == 2
    assert look_ups == []


def test_a_store_with_only_sessions_and_locks_may_be_discarded(site: Site, settings: Any, look_ups: list[str]) -> None:
    settings.SESSION_CACHE_ALIAS = "records"
    site.migrate()
    for release in ("first", "second"):
        site.start(release)
        session = SessionStore()
        session["user"] = "ada"
        session.save()
        session.cycle_key()
        with site.records.lock("report"):
            site.records.add("requests", 0, 60)
            site.records.incr("requests")
        succeed("keyspace_reindex", "--skip-checks")
        session.flush()
    assert site.rows() == []
    # Once in each process, and once for each command.
    assert len(look_ups) == 4


LASTING_WRITES: dict[str, Callable[[Site], object]] = {
    "set": lambda site: site.records.set("tip", "text"),
    "add": lambda site: site.records.add("tip", "text"),
    "set_many": lambda site: site.records.set_many({"tip": "text"}),
    "incr": lambda site: site.records.incr("invoice", default=0),
    "append": lambda site: site.records.append("log", "text"),
    "rpush": lambda site: site.records.rpush("jobs", "mail"),
    "object": lambda site: site.members.create(email="ada"),
    "async object": lambda site: asyncio.run(site.members.acreate(email="ada")),
    "bulk_create": lambda site: site.members.bulk_create([site.members.model(email="ada")]),
}


@pytest.mark.parametrize("write", LASTING_WRITES.values(), ids=LASTING_WRITES)
def test_a_lasting_write_records_the_store(site: Site, write: Callable[[Site], object]) -> None:
    site.migrate()
    assert not (site.root / "records").exists()
    write(site)
    assert [alias for alias, _ in site.rows()] == ["records"]


def test_development_records_nothing_but_obeys(site: Site) -> None:
    site.migrate()
    for folder in ("first", "second"):
        site.start(folder, debug=True)
        assert site.order() == 1
    site.start()
    site.order()
    site.start("first", debug=True)
    assert is_refused(site.order)


def test_a_running_worker_records_its_store_after_migrate(site: Site) -> None:
    assert site.order() == 1
    assert not (site.root / "db.sqlite3").exists()
    site.migrate()
    await_condition(lambda: site.order() and site.rows())
    site.start("empty")
    assert is_refused(site.order)


def test_a_test_run_ignores_the_record(live_site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    live_site.start("of a test")
    made_before_the_run = live_site.records
    monkeypatch.setattr("django_keyspace.backend.pairing.site.sandboxes", [object()])
    assert made_before_the_run.incr("invoice", default=0) == 1


def test_a_site_without_sql_accepts_any_store(site: Site) -> None:
    site.use_sql({})
    for folder in ("first", "second"):
        site.start(folder)
        assert site.order() == 1


def test_hosts_may_keep_separate_folders_on_purpose(site: Site) -> None:
    site.migrate()
    for folder in ("first", "second"):
        site.start(folder, pair_with_sql=False)
        assert site.order() == 1
    assert "nothing to adopt" in run("keyspace_adopt", "records", "--yes").error


def test_a_site_without_a_durable_alias_gets_no_table(site: Site) -> None:
    site.start(evictable=True)
    site.migrate()
    assert connection.introspection.table_names() == []


def test_a_read_only_sql_database_does_not_fail_migrate(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.use_sqlite("db.sqlite3", init_command="PRAGMA query_only=on")
    site.migrate()
    assert "a lost store goes unnoticed" in caplog.text


@pytest.mark.parametrize("is_same_path", [False, True])
def test_a_copy_of_the_sqlite_file_has_no_record(live_site: Site, is_same_path: bool) -> None:
    live_site.drop_connection()
    copy = shutil.copy(live_site.root / "db.sqlite3", live_site.root / "staging.sqlite3")
    if is_same_path:  # as on another host
        (live_site.root / "db.sqlite3").rename(live_site.root / "production.sqlite3")
        copy.rename(live_site.root / "db.sqlite3")
    else:
        live_site.use_sqlite("staging.sqlite3")
    live_site.start("staging")
    assert live_site.order() == 1


def test_other_sites_of_an_sql_database_have_their_own_stores(live_site: Site, settings: Any) -> None:
    live_site.start("prefixed", model_prefix="blog")
    assert live_site.order() == 1
    settings.SITE_ID = 2
    live_site.start("second")
    assert live_site.order() == 1


def test_the_health_check_records_the_own_store_in_a_restored_sql_database(live_site: Site) -> None:
    rows = live_site.rows()
    connection.cursor().execute("DELETE FROM django_keyspace_pairing")
    live_site.start()
    succeed("keyspace_status", "--check", "--alias", "records")
    assert live_site.rows() == rows


def test_the_first_write_leaves_the_callers_sqlite_transaction_alone(site: Site) -> None:
    site.use_sqlite("db.sqlite3", init_command="PRAGMA journal_mode=WAL")
    site.migrate()
    with transaction.atomic():
        assert site.rows() == []
        site.order()
        # If another connection had written meanwhile, this would fail with "database is locked".
        connection.cursor().execute("CREATE TABLE visit (number integer)")
    assert len(site.rows()) == 1


def test_a_store_that_was_lost_while_sql_was_down_is_refused_later(
    live_site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sql_call, "_RETRY_S", 0.0)
    monkeypatch.setattr("django_keyspace.backend.pairing.sql_table._SQLITE_LOCK_WAIT_S", 0.0)
    live_site.start("empty")
    with closing(sqlite3.connect(live_site.root / "db.sqlite3")) as blocker:
        blocker.execute("BEGIN EXCLUSIVE")
        assert live_site.order() == 1
    await_condition(lambda: is_refused(live_site.members.count))


@pytest.mark.parametrize("is_async", [False, True])
def test_a_call_stops_waiting_for_sql(live_site: Site, monkeypatch: pytest.MonkeyPatch, is_async: bool) -> None:
    may_reply = threading.Event()
    look_up = SqlTable.look_up
    monkeypatch.setattr(SqlTable, "look_up", lambda table, site: may_reply.wait() and look_up(table, site))
    monkeypatch.setattr(rules, "CALL_WAIT_S", 0.01)
    live_site.start("empty")
    try:
        assert (asyncio.run(live_site.members.acount()) if is_async else live_site.members.count()) == 0
    finally:
        may_reply.set()
    await_condition(lambda: is_refused(live_site.members.count))


def test_of_two_new_folders_only_the_first_that_is_recorded_counts(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.migrate()
    record = SqlTable.record

    def lose_the_race(table: SqlTable, digest: str, alias: str, store_id: str, location: str) -> Any:
        record(table, digest, alias, "of the other host", "elsewhere")
        return record(table, digest, alias, store_id, location)

    monkeypatch.setattr(SqlTable, "record", lose_the_race)
    assert is_refused(site.order)
    assert is_refused(site.members.count)
    assert site.rows() == [("records", "of the other host")]


def test_adopting_a_store(live_site: Site) -> None:
    live_site.start("second")
    assert is_refused(live_site.order)
    assert "which has 0 records" in run("keyspace_adopt", "records").error
    assert is_refused(live_site.order)
    assert run("keyspace_adopt", "records", "--yes", "--json").json["in_sql"] is True
    assert live_site.order() == 1
    succeed("keyspace_status", "--check", "--alias", "records")
    live_site.start("records")
    assert "is another one" in run("keyspace_status", "--check", "--alias", "records").out


def test_adopting_fails_while_sql_is_down(live_site: Site) -> None:
    live_site.drop_connection()
    (live_site.root / "db.sqlite3").write_bytes(b"no database" * 100)
    live_site.start("second")
    assert "SQL could not record" in run("keyspace_adopt", "records", "--yes").error


def test_the_mark_is_not_counted_or_cleared(site: Site) -> None:
    site.migrate()
    site.records.set("tip", "text")
    site.records.clear(everything=True)
    status = site.records.status()
    assert (status["records"], sum(status["model_records_by_database"])) == (0, 0)
    site.start()
    succeed("keyspace_status", "--check", "--alias", "records")
    assert len(site.rows()) == 1


def test_the_stored_form_of_a_mark() -> None:
    payload = (
        b'{"format": 1, "store_id": "5f0c", "is_restored": false, "sites": ["a1"], '
        b'"origin": {"folder": "/srv/records", "folder_id": "01a7", "database": 0, "sites": ["a1"]}}'
    )
    mark = Mark("5f0c", sites=("a1",), origin=Origin("/srv/records", "01a7", 0, ["a1"]))
    assert Mark.of_record(record_of((1, 0, payload))) == mark
    assert mark.as_value() == (1, 0, payload)
    assert Mark.of_record(record_of((1, 0, b'{"format": 2}'))) == Mark(is_restored=True)


@pytest.mark.node
@pytest.mark.parametrize("call", ["incr", "acreate"])
def test_a_running_worker_refuses_a_node_that_comes_back_empty(site: Site, call: str) -> None:
    site.migrate()
    with running_node() as node:
        address = node.location.removeprefix("keyspace://").partition("/")[0]
        site.start(node.location)
        assert site.order() == 1
    with running_node(listen=address):
        assert is_refused(lambda: CALLS[call](site))
        assert is_refused(site.members.count)
        assert run("keyspace_status", "--check", "--alias", "records").code == 2


@pytest.mark.node
@pytest.mark.slow
def test_a_cluster_is_recorded_and_survives_a_failover(site: Site, look_ups: list[str]) -> None:
    site.migrate()
    with running_cluster(3) as cluster:
        site.start(cluster.location, timeout_ms=60_000)
        site.order()
        look_ups.clear()
        cluster.leader().kill()
        assert site.order() == 2
        assert look_ups == []
    site.start("records")
    assert is_refused(site.order)


@pytest.mark.node
@pytest.mark.slow
def test_calls_that_need_no_leader_go_on_without_one(site: Site) -> None:
    site.migrate()
    with running_cluster(3) as cluster:
        site.start(cluster.location, timeout_ms=60_000)
        site.records.set("invoice", 7)
        for follower in cluster.followers():
            follower.kill()
        for call, result in [
            (lambda: site.records.dirty_get("invoice"), 7),
            (lambda: asyncio.run(site.records.adirty_get("invoice")), 7),
            (lambda: len(site.records.members()["nodes"]), 3),
        ]:
            site.start(cluster.location, timeout_ms=10_000)
            assert call() == result


@pytest.mark.node
def test_a_health_check_does_not_wait_for_the_mark(live_site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    with running_node() as node:
        live_site.start(node.location)
        assert is_refused(live_site.records.status)
        assert is_refused(live_site.records.status), "the second time"
    live_site.start(node.location)
    monkeypatch.setattr(rules, "read_mark", lambda *_, **__: pytest.fail("this read would wait for a restart"))
    with pytest.raises(NoConnection):
        live_site.records.status()
