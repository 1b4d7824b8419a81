"""Methods that remove what they return keep what they cannot load."""

import asyncio
import itertools
from collections.abc import Callable
from typing import Any

import pytest
from django.test import override_settings

from django_keyspace.backend import DjangoRedisCache, KeyspaceCache
from django_keyspace.backend.writes.destructive_reads import DestructiveReads
from django_keyspace.exceptions import CommandError, NoConnection, WrongType
from tests.support.aliases import alias_params

JOBS = [{"job": number} for number in range(3)]
POPS = {
    "lpop": ("jobs",),
    "rpop": ("jobs",),
    "lpop 2": ("jobs", 2),
    "rpop 9": ("jobs", 9),
    "lmove": ("jobs", "running"),
    "pop": ("job",),
    "seize": ("job",),
}


def newer_process() -> override_settings:
    from django.conf import settings

    return override_settings(SECRET_KEY="new" * 20, SECRET_KEY_FALLBACKS=[settings.SECRET_KEY])


def in_block(block: Any, name: str, arguments: tuple[Any, ...]) -> Any:
    with block:
        reply = getattr(block, name)(*arguments)
    return reply.result


WAYS: dict[str, Callable[..., Any]] = {
    "sync": lambda cache, name, arguments: getattr(cache, name)(*arguments),
    "async": lambda cache, name, arguments: asyncio.run(getattr(cache, f"a{name}")(*arguments)),
    "batch": lambda cache, name, arguments: in_block(cache.batch(), name, arguments),
    "atomic": lambda cache, name, arguments: in_block(cache.atomic(), name, arguments),
}


@pytest.fixture
def durable(location: str) -> KeyspaceCache:
    cache = DjangoRedisCache(location, alias_params(evictable=False))
    with newer_process():
        cache.rpush("jobs", *JOBS)
        cache.set("job", JOBS[0], 600)
    return cache


def assert_kept(cache: KeyspaceCache) -> None:
    with newer_process():
        assert (cache.lrange("jobs", 0, -1), cache.llen("running"), cache.get("job")) == (JOBS, 0, JOBS[0])
        assert 500 < cache.ttl("job") <= 600


@pytest.mark.parametrize("way", WAYS)
def test_nothing_is_written_if_a_value_cannot_be_loaded(durable: KeyspaceCache, way: str) -> None:
    revision = durable.status()["revision"]
    for name, arguments in POPS.items():
        with pytest.raises(WrongType, match=r"was kept.*SECRET_KEY"):
            WAYS[way](durable, name.split()[0], arguments)
    assert durable.status()["revision"] == revision
    assert_kept(durable)
    with newer_process():
        assert WAYS[way](durable, "rpop", ("jobs", 2)) == JOBS[:0:-1]
        assert WAYS[way](durable, "lmove", ("jobs", "running")) == WAYS[way](durable, "pop", ("job",)) == JOBS[0]
        assert durable.keys() == ["running"]


@pytest.mark.parametrize("way", WAYS)
def test_a_value_that_arrives_after_the_check_is_put_back(
    durable: KeyspaceCache, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DestructiveReads, "_unloadable", lambda *arguments: ())
    for name, arguments in POPS.items():
        with pytest.raises(WrongType):
            WAYS[way](durable, name.split()[0], arguments)
        assert_kept(durable)


@pytest.mark.parametrize("target", ["running", "jobs"])
@pytest.mark.parametrize("ends", list(itertools.product(["LEFT", "right"], repeat=2)), ids=str)
def test_an_item_that_lmove_cannot_load_returns_to_its_place(
    durable: KeyspaceCache, target: str, ends: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DestructiveReads, "_unloadable", lambda *arguments: ())
    running = [JOBS[0], JOBS[2], "middle", JOBS[2], JOBS[0]]
    with newer_process():
        durable.rpush("running", *running)
    with pytest.raises(WrongType):
        durable.lmove("jobs", target, *ends)
    with newer_process():
        assert (durable.lrange("jobs", 0, -1), durable.lrange("running", 0, -1)) == (JOBS, running)


def test_a_moved_item_that_another_worker_has_taken_is_not_repeated(
    durable: KeyspaceCache, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_back = DestructiveReads._put_back

    def after_the_other_worker(*arguments: Any) -> Any:
        assert durable.delete("running")
        return put_back(*arguments)

    monkeypatch.setattr(DestructiveReads, "_unloadable", lambda *arguments: ())
    monkeypatch.setattr(DestructiveReads, "_put_back", after_the_other_worker)
    with pytest.raises(WrongType):
        durable.lmove("jobs", "running")
    with newer_process():
        assert durable.lrange("jobs", 0, -1) == JOBS[1:]


def test_a_block_pops_what_it_has_moved(durable: KeyspaceCache) -> None:
    durable.rpush("urgent", ["ours"])
    with durable.atomic() as block:
        replies = [block.lmove("urgent", "jobs", "LEFT", "LEFT"), block.lpop("jobs")]
    assert [reply.result for reply in replies] == [["ours"], ["ours"]]
    assert_kept(durable)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("tags", [None, "t"])
def test_an_evictable_value_counts_as_missing_and_stays(cache: KeyspaceCache, way: str, tags: str | None) -> None:
    with newer_process():
        cache.set("code", JOBS, tags=tags)
    assert WAYS[way](cache, "pop", ("code", "default")) == "default"
    with newer_process():
        assert (WAYS[way](cache, "pop", ("code",)), cache.keys()) == (JOBS, [])


def test_blocks_take_the_items_before_an_unreadable_one(durable: KeyspaceCache) -> None:
    durable.lpush("jobs", ["second"], ["first"])
    with pytest.raises(WrongType), durable.atomic() as block:
        block.incr("taken", default=0)
        for _ in range(3):
            block.lpop("jobs")
    assert (durable.get("taken"), durable.llen("jobs")) == (None, 5)
    with durable.batch(raise_on_error=False) as batch:
        replies = [batch.lpop("jobs", 3), batch.lpop("jobs"), batch.lpop("jobs"), batch.lpop("jobs")]
    assert [reply.status.name for reply in replies] == ["FAILED", "SUCCESS", "SUCCESS", "FAILED"]
    assert [reply.result for reply in replies[1:3]] == [["first"], ["second"]]
    assert_kept(durable)


def test_a_block_pops_what_it_has_written(durable: KeyspaceCache) -> None:
    with durable.atomic() as block:
        block.rpush("jobs", ["ours"])
        block.set("job", ["ours"])
        ours, theirs = [block.rpop("jobs"), block.pop("job")], block.lpop("jobs")
    assert [reply.result for reply in ours] == [["ours"], ["ours"]]
    with pytest.raises(WrongType):
        _ = theirs.result
    with newer_process():
        assert durable.lrange("jobs", 0, -1) == JOBS


def test_an_unreadable_item_can_be_discarded(durable: KeyspaceCache) -> None:
    durable.rpush("jobs", ["ours"])
    durable.ltrim("jobs", len(JOBS), -1)
    assert [durable.lpop("jobs"), durable.lpop("jobs"), durable.lpop("jobs", 2)] == [["ours"], None, None]


def test_a_pop_that_an_outage_prevents_is_not_repeated(location: str, durable: KeyspaceCache) -> None:
    cache = KeyspaceCache(location, alias_params(evictable=False, on_error="miss"))
    send = cache._send_operation

    def fail(*call: object) -> None:
        raise NoConnection("The node is down.")

    cache._send_operation = fail
    assert cache.pop("job", "default") == "default"
    cache._send_operation = send
    assert_kept(cache)


def test_other_errors_stay_the_same(cache: KeyspaceCache) -> None:
    cache.set("text", "a")
    cache.rpush("list", 1)
    with pytest.raises(WrongType, match=r"^(?!.*was kept)"):
        cache.lpop("text")
    with pytest.raises(CommandError):
        cache.lpop("missing", -1)
    with pytest.raises(CommandError):
        cache.lmove("missing", "list", "UP")
    assert (cache.lpop("list", 0), cache.lpop("list", 2**63 - 1)) == ([], [1])
