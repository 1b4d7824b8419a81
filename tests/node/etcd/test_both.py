"""Behavior that nodes rely on, tested on both the fake etcd and a real one."""

import os
import time

import pytest

from django_keyspace.node.etcd.interfaces import (
    Compare,
    Delete,
    Done,
    Etcd,
    EtcdCompacted,
    EtcdError,
    EtcdFull,
    EtcdLeaseLost,
    EtcdUnknown,
    KeyValue,
    Put,
    Read,
)
from tests.node.etcd.conftest import Heard, Kind, ask

LEASE_S = 5
"""Long enough for a busy machine to renew it in time."""


@pytest.fixture
def p() -> bytes:
    """The beginning of this test's keys."""
    return os.urandom(6).hex().encode() + b"/"


def end_of(prefix: bytes) -> bytes:
    return prefix[:-1] + bytes([prefix[-1] + 1])


async def put(client: Etcd, key: bytes, value: bytes = b"v", lease: int = 0) -> int:
    """Write a key, and return the revision."""
    done = await ask(client.transact, [], [Put(key, value, lease)], [])
    assert isinstance(done, Done), done
    return done.revision


async def read(client: Etcd, begin: bytes, end: bytes = b"") -> list[tuple[bytes, bytes]]:
    done = await ask(client.transact, [], [Read(begin, end)], [])
    return [(one.key, one.value) for one in done.found[0]]


async def test_transaction_runs_its_success_or_failure_branch(client: Etcd, p: bytes) -> None:
    key, other = p + b"k", p + b"l"
    made = await ask(
        client.transact, [Compare(key, create_revision=0)], [Put(key, b"1"), Read(p, end_of(p)), Put(other, b"")], []
    )
    revision = made.revision
    one = KeyValue(key, b"1", revision, revision)
    assert made.succeeded and [list(found) for found in made.found] == [[one]]
    refused = await ask(
        client.transact, [Compare(key, create_revision=0)], [Put(key, b"2")], [Read(key), Read(p + b"x")]
    )
    assert refused == Done(False, revision, [[one], []])
    for compares, holds in (
        ([Compare(key, value=b"1"), Compare(other, value=b"")], True),
        ([Compare(key, value=b"1"), Compare(other, value=b"1")], False),
        ([Compare(p + b"x", value=b"")], False),
        ([Compare(key, create_revision=revision)], True),
        ([Compare(key, create_revision=revision + 1)], False),
    ):
        assert (await ask(client.transact, compares, [], [])).succeeded is holds
    changed = await ask(client.transact, [], [Put(key, b"2")], [])
    found = await ask(client.transact, [], [Read(key)], [])
    assert found.found[0] == [KeyValue(key, b"2", revision, changed.revision)]


async def test_ranges(client: Etcd, p: bytes) -> None:
    keys = [p + name for name in (b"a", b"b", b"b\x00", b"c\xff", b"d")]
    await ask(client.transact, [], [Put(key, b"v" + key) for key in reversed(keys)], [])
    done = await ask(
        client.transact,
        [],
        [Read(p, end_of(p)), Read(p + b"b", p + b"d", 2), Read(p, end_of(p), is_keys_only=True), Read(p + b"b")],
        [],
    )
    names = [[one.key for one in found] for found in done.found]
    assert names == [keys, keys[1:3], keys, keys[1:2]]
    assert {one.value for one in done.found[2]} == {b""} and done.found[3][0].value == b"v" + p + b"b"
    gone = await ask(client.transact, [], [Delete(p + b"b", p + b"d"), Delete(p + b"x"), Put(p + b"d", b"")], [])
    assert gone.revision == done.revision + 1
    assert await read(client, p, end_of(p)) == [(keys[0], b"v" + keys[0]), (keys[4], b"")]
    nothing = await ask(client.transact, [], [Delete(p + b"x")], [])
    assert nothing.revision == gone.revision, "what changes nothing is no revision"


async def test_watch_delivers_each_event_once_and_in_order(kind: Kind, client: Etcd, p: bytes) -> None:
    first = await put(client, p + b"0")
    heard, later, one_key = Heard(), Heard(), Heard()
    client.watch(p, end_of(p), first, heard)
    client.watch(p, end_of(p), first + 3, later)
    client.watch(p + b"1", b"", first, one_key)
    other = kind.connect()
    for number in range(1, 5):
        await put(other, p + b"%d" % number)
    await put(other, b"somewhere else")
    last = (await ask(other.transact, [], [Delete(p + b"1"), Put(p + b"0", b"w")], [])).revision
    await heard.until(lambda: len(heard.changed) >= 7)
    assert heard.changed == [
        *(KeyValue(p + b"%d" % number, b"v", first + number, first + number) for number in range(5)),
        KeyValue(p + b"1", b"", 0, last),
        KeyValue(p + b"0", b"w", first, last),
    ]
    assert [news.revision for news in heard.news] == sorted({news.revision for news in heard.news})
    assert heard.news[-1].revision == last
    await later.until(lambda: len(later.changed) >= 4)
    assert later.changed == heard.changed[3:]
    await one_key.until(lambda: len(one_key.changed) >= 2)
    assert one_key.changed == [heard.changed[1], heard.changed[5]]
    other.close()


async def test_watch_from_the_current_revision_until_cancelled_or_closed(client: Etcd, p: bytes) -> None:
    heard, cancelled = Heard(), Heard()
    client.watch(p, end_of(p), 0, heard)
    watch = client.watch(p, end_of(p), 0, cancelled)
    number = 0
    while not (heard.news and cancelled.news):  # it is not known when they begin
        number += 1
        await put(client, p + b"%06d" % number)
    watch.cancel()
    before = len(cancelled.news)
    last = await put(client, p + b"last")
    await heard.until(lambda: heard.news[-1].revision == last)
    assert len(cancelled.news) == before
    client.close()
    assert isinstance(await heard.error(), EtcdUnknown)
    assert len(cancelled.news) == before


@pytest.mark.exhaustive
async def test_expired_lease_deletes_its_keys(client: Etcd, p: bytes) -> None:
    heard = Heard()
    client.watch(p, end_of(p), 0, heard)
    began_s = time.monotonic()
    kept, left, revoked = [await ask(client.grant, LEASE_S) for _ in range(3)]
    for name, lease in ((b"kept", kept), (b"left", left), (b"revoked", revoked)):
        await put(client, p + name, lease=lease)
    await put(client, p + b"taken", lease=left)
    await put(client, p + b"taken")
    assert await ask(client.revoke, revoked) is None
    assert await ask(client.revoke, revoked) is None, "it has ended, which is what was asked"
    while (b"left", b"v") in [(key.removeprefix(p), value) for key, value in await read(client, p, end_of(p))]:
        assert await ask(client.keep_alive, kept) == LEASE_S
    assert time.monotonic() - began_s >= LEASE_S, "not before its time"
    assert [key.removeprefix(p) for key, _ in await read(client, p, end_of(p))] == [b"kept", b"taken"]
    for lease in (left, revoked, 12345):
        assert isinstance(await ask(client.keep_alive, lease), EtcdLeaseLost)
    assert isinstance(await ask(client.transact, [], [Put(p + b"x", b"", left)], []), EtcdLeaseLost)
    assert await read(client, p + b"x") == []
    await heard.until(lambda: heard.changed[-1].key == p + b"left")
    assert [one.key for one in heard.changed if not one.create_revision] == [p + b"revoked", p + b"left"]


async def test_compaction(client: Etcd, p: bytes) -> None:
    revisions = [await put(client, p + b"k", b"%d" % number) for number in range(4)]
    assert await ask(client.compact, revisions[2]) is None
    assert await ask(client.compact, revisions[1]) is None, "it has been forgotten, which is what was asked"
    too_old, old_enough = Heard(), Heard()
    client.watch(p, end_of(p), revisions[1], too_old)
    client.watch(p, end_of(p), revisions[2], old_enough)
    assert isinstance(await too_old.error(), EtcdCompacted)
    await old_enough.until(lambda: len(old_enough.changed) >= 2)
    assert [one.value for one in old_enough.changed] == [b"2", b"3"]
    assert await read(client, p + b"k") == [(p + b"k", b"3")]
    ahead = await ask(client.compact, revisions[3] + 1_000_000)
    assert isinstance(ahead, EtcdError) and not isinstance(ahead, EtcdCompacted)


async def test_oversized_request_is_refused(client: Etcd, p: bytes) -> None:
    assert await put(client, p + b"k", bytes(1_400_000))
    for operations, why in (
        ([Put(p + b"l", bytes(1_600_000))], "too large"),
        ([Put(p + b"l", bytes(3_000_000))], "too large"),
        ([Put(p + b"%d" % number, b"") for number in range(129)], "too many operations"),
        ([Put(p + b"l", b"1"), Put(p + b"l", b"2")], "duplicate key"),
        ([Put(p + b"l", b"1"), Delete(p, end_of(p))], "duplicate key"),
    ):
        error = await ask(client.transact, [], operations, [])
        assert isinstance(error, EtcdError) and not isinstance(error, EtcdUnknown), error
        assert why in str(error)
    assert [key for key, _ in await read(client, p, end_of(p))] == [p + b"k"]


async def test_quota_exhaustion_and_recovery(small: Kind) -> None:
    client = small.connect()
    number = 0
    while not isinstance(
        answer := await ask(client.transact, [], [Put(b"%d" % number, bytes(200_000))], []), EtcdError
    ):
        number += 1
    assert isinstance(answer, EtcdFull) and "alarm disarm" in str(answer)
    assert 5 < number < 100
    assert isinstance(await ask(client.transact, [], [Put(b"small", b"")], []), EtcdFull)
    assert isinstance(await ask(client.grant, 10), EtcdFull)
    # etcd may apply the write that crosses its quota, although it reports the error.
    assert len(await read(client, b"0", b"z")) in (number, number + 1), "reads go on"
    done = await ask(client.transact, [], [Delete(b"0", b"z")], [])
    assert done.succeeded
    assert await ask(client.compact, done.revision) is None
    small.make_room()
    await put(client, b"small")
    client.close()


async def test_calls_on_a_closed_client_fail(client: Etcd, p: bytes) -> None:
    await put(client, p + b"k")
    under_way, watch = Heard(), Heard()
    client.transact([], [Put(p + b"k", b"w")], [], under_way)
    client.watch(p, end_of(p), 1, watch)
    client.close()
    assert under_way.news == watch.news == []
    assert isinstance(await under_way.error(), EtcdUnknown)
    assert isinstance(await watch.error(), EtcdUnknown)
    for method, *arguments in ((client.transact, [], [], []), (client.grant, 5), (client.watch, p, b"", 0)):
        assert isinstance(await ask(method, *arguments), EtcdUnknown)
    client.close()
