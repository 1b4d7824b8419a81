"""``keyspace_status``: the health of a store, and the exit codes for monitoring."""

import contextlib
import json
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest
from django.core.cache import caches

from django_keyspace._platform import IS_WINDOWS
from django_keyspace.exceptions import NoSpace
from django_keyspace.store.stats import fill_history
from django_keyspace.testing import running_cluster, running_node
from django_keyspace.testing.cluster import await_found
from django_keyspace.tools.cluster.health import Health, health_of_nodes, health_of_store
from tests.management.conftest import KINDS, Place, alias_at, place_of, run
from tests.management.fakes import alone, answers_of, member, status


@pytest.mark.node
def test_healthy_store_is_ok(place: Place) -> None:
    place.put("a", "x")
    ran = run("keyspace_status", "--location", place.location, "--check")
    assert (ran.code, ran.error) == (0, None) and ran.out.startswith("OK: ") and ran.out.count("\n") == 1
    found = run("keyspace_status", "--location", place.location, "--check", "--json").json
    assert found["status"] == "ok" and found["code"] == 0 and found["reason"]


def test_a_folder(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    with place_of("folder", request, tmp_path / "store") as place:
        place.put("a", "x" * 5000)
        place.put("b", "x", database=2, flags=4)
        lines = run("keyspace_status", "--location", place.location).out.splitlines()
        assert "2 records" in lines[0] and "KiB" in lines[0]
        assert [line.split() for line in lines[3:]] == [["0", "1", "1", "0"], ["2", "1", "0", "0"]]
        found = run("keyspace_status", "--location", place.location, "--json").json
        assert found["records"] == 2 and found["disk_free_bytes"] > 0


def test_unreachable_location_is_unknown(tmp_path: Path) -> None:
    (tmp_path / "damaged").mkdir()
    (tmp_path / "damaged" / "data.mdb").write_bytes(b"x")
    (tmp_path / "damaged" / "keyspace.json").write_text("{")
    for location in (tmp_path / "missing", tmp_path / "damaged", "127.0.0.1:1", "keyspace://", "redis://h"):
        ran = run("keyspace_status", "--location", location, "--check")
        assert ran.code == 3 and ran.out.startswith("UNKNOWN: ") and ran.out.count("\n") == 1, location
    assert not (tmp_path / "missing").exists()


def leader(*members: dict[str, Any]) -> dict[str, Any]:
    return status("n1", "leader", members=[member("n1"), *members])


LOST = {"is_connected": False}
STOPPED = {"heard_ms_ago": 60_000}
CRAMPED = {"store": {"kept_bytes": 900, "limit_bytes": 1000, "max_bytes": 2000}}


@pytest.mark.parametrize(
    ("found", "code", "words"),
    [
        ([leader(member("n2"), member("n3")), status("n2"), status("n3")], 0, "3 of 3 voters"),
        (
            [leader(member("n2"), member("n3", **LOST)), status("n2"), "n3"],
            1,
            "2 of 3 voters; one more loss stops writes",
        ),
        ([leader(member("n2"), member("n3", **STOPPED)), status("n2"), "n3"], 1, "WARNING: n3 is down. n1 leads"),
        ([leader(member("n2"), member("n3")), status("n2"), status("n3", is_full=True)], 1, "disk of n3 is full"),
        (
            [leader(member("n2"), member("n3")), status("n2", is_full=True), status("n3", is_full=True)],
            2,
            "writes need 2. The disks of n2, n3 are full",
        ),
        ([status("n2", leader=None, is_full=True), "n1", "n3"], 2, "disk of n2 is full"),
        (
            [leader(member("n2"), member("n3")), "n2", "n3"],
            0,
            "3 of 3 voters",
        ),  # this host does not reach them, the leader does
        ([leader(member("n2")), status("n2")], 1, "one more loss"),
        ([leader()], 0, "1 of 1 voter"),
        (
            [leader(member("n2"), member("n3"), member("n4"), member("n5", **LOST)), "n5"],
            0,
            "n5 is down. n1 leads in term 3; 4 of 5 voters",
        ),
        ([leader(member("n2"), member("n3"), member("n4", "learner", **LOST))], 0, "3 of 3 voters"),
        ([leader(member("n2", **LOST), member("n3", **LOST)), "n2", "n3"], 2, "writes need 2"),
        ([status("n2", leader=None), status("n3", leader=None), "n1"], 2, "No node leads"),
        (["n1", "n2"], 3, "No node answers"),
        ([leader() | CRAMPED], 1, "free some disk space"),
        ([leader() | CRAMPED | {"log": "etcd"}], 1, "free some disk space"),
        ([leader() | {"disk_free_bytes": 2**20}], 1, "only 1 MiB of disk space"),
        ([alone()], 0, "n1 runs alone"),
        ([alone() | {"disk_free_bytes": 1000}], 1, "a full disk stops writes"),
        ([alone() | {"store": {"are_syncs_failing": True}}], 2, "n1 cannot sync its store"),
        ([alone() | {"store": None}], 2, "cannot read its store"),
    ],
)
def test_verdicts(found: list[Any], code: int, words: str) -> None:
    verdict = health_of_nodes(answers_of(*found))
    assert verdict.health == code and words in verdict.line and "\n" not in verdict.line, verdict


@pytest.mark.parametrize("trouble", [{"is_full": True}, {"etcd_trouble": "Unreachable."}, {"is_log_long": True}])
def test_trouble_of_any_node_on_etcd_is_a_warning(trouble: dict[str, Any]) -> None:
    etcd_leader = leader(member("n2")) | {"log": "etcd"}
    assert health_of_nodes(answers_of(etcd_leader, status("n2"))).health is Health.OK
    assert health_of_nodes(answers_of(etcd_leader, status("n2", **trouble))).health is Health.WARNING


@pytest.mark.parametrize(("voters", "health"), [(4, Health.WARNING), (5, Health.OK)])
def test_two_low_disks_are_a_warning_unless_the_others_are_a_majority(voters: int, health: Health) -> None:
    names = [f"n{number}" for number in range(2, voters + 1)]
    low = [status(name, disk_free_bytes=2**20) for name in names[:2]]
    answers = answers_of(leader(*map(member, names)), *low, *map(status, names[2:]))
    assert health_of_nodes(answers).health is health


LIMIT = 4 * 2**20


@pytest.fixture(params=KINDS)
def small(request: pytest.FixtureRequest, tmp_path: Path, settings: Any) -> Iterator[str]:
    """A small store beside the default one. The aliases ``pages`` and ``records`` share one of its databases."""
    with contextlib.ExitStack() as stack:
        location, options = str(tmp_path / "small"), {"max_bytes": LIMIT}
        if request.param != "folder":
            start = running_node if request.param == "node" else running_cluster
            location, options = stack.enter_context(start(**options)).location, {}
        settings.CACHES = {
            "default": alias_at(tmp_path / "default"),
            "records": alias_at(location, **options),
            "pages": alias_at(location, evictable=True, **options),
        }
        caches["default"].set("a", 1)
        yield location


@pytest.mark.node
@pytest.mark.parametrize(("record_bytes", "page_bytes"), [(300, 30_000), (30_000, 300)])
def test_a_warning_comes_before_writes_fail(small: str, record_bytes: int, page_bytes: int) -> None:
    def add(alias: str, size: int) -> None:
        caches[alias].set_many({f"{alias}:{os.urandom(8).hex()}": os.urandom(size) for _ in range(60_000 // size)})

    for _ in range(15):
        add("records", record_bytes)
    for _ in range(80):
        add("pages", page_bytes)
    assert run("keyspace_status", "--check").code == 0, "a full cache is healthy"
    while not run("keyspace_status", "--check", "--location", small).code:
        add("records", record_bytes)
    for _ in range(3):
        add("records", record_bytes)
    with pytest.raises(NoSpace):
        for _ in range(20):
            add("records", record_bytes)
    for flags in ([], ["--alias", "pages"], ["--location", small], ["--json"]):
        ran = run("keyspace_status", "--check", *flags)
        assert ran.code == 1 and ran.out.count("of the 4.0 MiB that max_bytes allows") == 1
    assert "! Non-evictable data takes" in run("keyspace_status", "--alias", "records").out
    assert run("keyspace_status", "--check", "--alias", "default").code == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "lists", "members", "member_bytes"),
    [
        ("queue", 1, 6000, [900]),
        ("user:2731:events", 1, 2000, [2100]),
        ("queue", 1, 3000, [1000, 2200]),
        ("queue", 1, 250, [30_000]),
        ("feed", 3000, 8, [300]),
        ("feed", 5, 4000, [300]),
    ],
)
def test_collections_are_measured_beside_a_full_cache(
    tmp_path: Path, settings: Any, key: str, lists: int, members: int, member_bytes: list[int]
) -> None:
    options = {"max_bytes": 8 * LIMIT, "durability": "none"}
    settings.CACHES = {
        "default": alias_at(tmp_path, evictable=True, **options),
        "records": alias_at(tmp_path, database=1, **options),
    }
    records, random_bytes = caches["records"], Random(0).randbytes
    records.set_many({f"user:{number}": number for number in range(5000)}, 3600)
    for number in range(lists):
        for done in range(0, members, 50):
            records.rpush(f"{key}:{number}", *map(random_bytes, (member_bytes * 50)[: min(members - done, 50)]))
    alone_bytes = records.status()["used_bytes"]
    for number in range(400):
        caches["default"].set(f"page:{number}", random_bytes(100_000))
    assert json.loads(run("keyspace_status", "--json").out)["kept_bytes"] == pytest.approx(alone_bytes, rel=0.2)


def test_one_durable_key_in_a_cache_with_many_prefixes(tmp_path: Path, settings: Any) -> None:
    settings.CACHES = {"default": alias_at(tmp_path, evictable=True), "records": alias_at(tmp_path)}
    caches["records"].set("session", 1)
    caches["default"].set_many({f"{prefix}:{number}": 1 for prefix in "abcdefghijklmnoqrs" for number in range(20)})
    caches["default"].set_many({f"product:{number}": os.urandom(3000) for number in range(2000)})
    figures = json.loads(run("keyspace_status", "--json").out)
    assert figures["kept_bytes"] < figures["used_bytes"] / 20


def test_the_limit_of_a_folder_without_a_site(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    with place_of("folder", request, tmp_path) as place:
        place.put("a", "x" * 900_000)
    (tmp_path / fill_history.HISTORY_FILE).unlink(missing_ok=True)
    assert "max_bytes is unknown" in run("keyspace_status", "--check", "--location", tmp_path).out
    fill_history.add(str(tmp_path), {"max_bytes": 10**6})
    assert run("keyspace_status", "--check", "--location", tmp_path).code == 1


@pytest.mark.node
@pytest.mark.skipif(IS_WINDOWS, reason="a folder with open files cannot be moved")
def test_a_node_names_its_missing_folder(tmp_path: Path) -> None:
    with running_node(data=tmp_path / "data") as node:
        (tmp_path / "data").rename(tmp_path / "gone")
        ran = run("keyspace_status", "--check", "--location", node.location)
    assert ran.code == 3 and f"The data folder {tmp_path / 'data'} " in ran.out


def test_a_missing_store_is_named_and_not_created(tmp_path: Path, settings: Any) -> None:
    settings.CACHES = {name: alias_at(tmp_path / name) for name in ("default", "records")}
    missing = f"no store in {tmp_path / 'records'}"
    assert (ran := run("keyspace_status", "--check")).code == 3 and missing in ran.out
    caches["default"].set("a", 1)
    for flags, code in (([], 0), (["--alias", "records"], 3)):
        assert (ran := run("keyspace_status", "--check", *flags)).code == code and ran.out.count(missing) == 1
    assert not (tmp_path / "records").exists()


@pytest.mark.parametrize("command", ["keyspace_status", "keyspace_backup"])
def test_the_message_about_a_missing_store_says_how_to_create_it(tmp_path: Path, settings: Any, command: str) -> None:
    settings.CACHES = {name: alias_at(tmp_path / name) for name in ("default", "records")}
    flags = ["--check"] if command == "keyspace_status" else ["--to", str(tmp_path / "records.backup")]
    failed = run(command, "--alias", "records", *flags)
    assert failed.code
    (program,) = re.findall(r'manage\.py shell -c "(.*)"', failed.out or str(failed.error))
    run("shell", "-c", program)
    assert run(command, "--alias", "records", *flags).code == 0
    assert not (tmp_path / "default").exists()


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.exhaustive
def test_a_cluster_that_loses_one_node_after_the_other() -> None:
    with running_cluster(3) as cluster:
        cluster.leader()

        def code(wanted: int) -> int | None:
            return run("keyspace_status", "--location", cluster.location, "--check").code == wanted or None

        assert await_found(lambda: code(0))
        first, second = cluster.followers()
        first.send_signal(signal.SIGSTOP)
        assert await_found(lambda: code(1)), "a process that is stopped is as good as lost"
        second.kill()
        assert await_found(lambda: code(2))
        first.send_signal(signal.SIGCONT)
        assert await_found(lambda: code(1))
        second.start()
        assert await_found(lambda: code(0))
    assert run("keyspace_status", "--location", cluster.location, "--check").code == 3


def test_a_file_far_above_its_limit_is_a_warning(store_folder: Path, settings: Any) -> None:
    entry = {"BACKEND": "django_keyspace.backend.DurableCache", "LOCATION": store_folder}
    settings.CACHES = {"default": entry | {"OPTIONS": {"max_bytes": 4 * 2**20}}}
    caches["default"].set("report", "")
    assert run("keyspace_status", "--check").code == 0
    with caches["default"]._alias_state.safe_engine.store._opened().begin_read():  # no page is reused meanwhile
        for _ in range(14):
            caches["default"].set("report", bytes(2**20))
    ran = run("keyspace_status", "--check")
    assert ran.code == 1 and "times max_bytes" in ran.out and "times max_bytes" in run("keyspace_status").out
    assert "room for a copy" in ran.out


@pytest.mark.parametrize(("file_bytes", "is_named"), [(10**9, False), (13 * 10**8, True)])
def test_a_file_that_has_filled_its_disk_is_named(file_bytes: int, is_named: bool) -> None:
    figures = {"records": 1, "disk_free_bytes": 0, "file_bytes": file_bytes, "max_bytes": 10**9}
    assert ("a store of their own" in health_of_store("A store", figures).sentence) == is_named


@pytest.mark.parametrize(("file_bytes", "health"), [(13 * 10**8, Health.OK), (2 * 10**9, Health.WARNING)])
def test_the_file_of_each_member_is_checked(file_bytes: int, health: Health) -> None:
    follower = status("n3", "follower") | {"store": {"file_bytes": file_bytes, "max_bytes": 10**9}}
    verdict = health_of_nodes(answers_of(leader(member("n2"), member("n3")), status("n2", "follower"), follower))
    assert verdict.health == health and ("n3: The data file" in verdict.sentence) == bool(health)
    assert ("start them again" in verdict.sentence) == bool(health)


@pytest.mark.parametrize("voters", [3, 5])
def test_members_that_are_behind_are_a_warning_however_many_there_are(voters: int) -> None:
    members = [member(f"n{number}") for number in range(1, voters + 1)]
    leader = status("n1", "leader", members=members)
    assert health_of_nodes(answers_of(leader, status("n2"))).health is Health.OK, "earlier releases do not tell"
    behind = [status(name, is_caught_up=False) for name in ("n2", "n3")]
    health, sentence, _ = health_of_nodes(answers_of(leader, *behind))
    assert health is Health.WARNING and "n2 has not caught up" in sentence and "n3 has not caught up" in sentence


def test_a_lone_voter_with_learners_is_mentioned_and_stays_ok() -> None:
    members = [member("n1"), member("n2", "learner")]
    verdict = health_of_nodes(answers_of(status("n1", "leader", members=members), status("n2", "learner")))
    assert verdict.health == Health.OK
    assert "n1 is the only voter" in verdict.sentence and "keyspace_members promote n2" in verdict.sentence
    assert "only voter" not in health_of_nodes(answers_of(status("n1", "leader", members=members[:1]))).sentence
