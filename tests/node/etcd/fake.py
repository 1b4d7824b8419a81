"""A fake etcd with faults that implements the client's protocol on a scheduler. One random source decides everything."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

from django_keyspace.node.etcd.interfaces import (
    Compare,
    Done,
    EtcdCompacted,
    EtcdError,
    EtcdLeaseLost,
    EtcdUnknown,
    Events,
)
from django_keyspace.node.etcd.rpc.failures import CallFailed, explain
from django_keyspace.node.io.interfaces import Handle, Scheduler
from tests.node.etcd.model import Model, Operation

LEAST_TTL_S = 2
"""Etcd makes a shorter lease last as long."""
Saved = tuple[Model, dict[int, int]]
"""A snapshot of etcd: its keys, and the TTL of each lease."""


@dataclass
class Faults:
    """The fault rates, as probabilities. The caller may change them at any time.

    Attributes:
        lost_request: share of requests that are not carried out, and end as unknown.
        lost_answer: share of requests that are carried out, perhaps late, and end as unknown.
        late_watch: share of events that come late,
        late_ms: by up to so much.
        applied_when_full: share of transactions that are applied although they raise the quota alarm.
        is_silent: no member answers; leases do not end meanwhile.
    """

    lost_request: float = 0.0
    lost_answer: float = 0.0
    late_watch: float = 0.0
    applied_when_full: float = 0.0
    late_ms: int = 2_000
    is_silent: bool = False


class FakeEtcd:
    """A cluster of etcd.

    Arguments:
        scheduler: its timers.
        random: decides delays and faults.
        quota_bytes: so large may its database become.
        timeout_ms: after that a request without an answer ends as unknown.

    Attributes:
        model: the keys.
        faults: what goes wrong from now on.
        counts: how often which fault happened.
    """

    def __init__(
        self, scheduler: Scheduler, random: Random, *, quota_bytes: int = 2**31, timeout_ms: int = 5_000
    ) -> None:
        self.scheduler = scheduler
        self.random = random
        self.timeout_ms = timeout_ms
        self.model = Model(quota_bytes)
        self.faults = Faults()
        self.counts: Counter[str] = Counter()
        self.watches: list[FakeWatch] = []
        self.restarts = 0
        self._ends: dict[int, tuple[int, Handle]] = {}

    def connect(self, scheduler: Scheduler) -> FakeClient:
        """Return a client whose callbacks come by a scheduler: that of the process that it belongs to."""
        return FakeClient(self, scheduler)

    # --- Controls for tests -------------------------------------------------------------------------------------------

    def silence(self) -> None:
        """No member answers from now on."""
        self.faults.is_silent = True
        self.counts["silence"] += 1

    def speak(self) -> None:
        """Members answer again, under a new leader: leases last as long as if they had been renewed now."""
        self.faults.is_silent = False
        for lease, (ttl_s, _) in list(self._ends.items()):
            self._extend(lease, ttl_s)
        for watch in self.watches:
            watch.look()

    def lose_lease(self, lease: int) -> None:
        """Expire a lease without telling its owner."""
        if lease in self.model.leases:
            self.counts["lost_lease"] += 1
            self.end_lease(lease)

    def compact(self) -> None:
        """Forget everything but the newest revision, as an operator's task may."""
        if self.model.revision > self.model.compacted:
            self.counts["compaction"] += 1
            self.model.compact(self.model.revision)

    def save(self) -> Saved:
        """Do ``etcdctl snapshot save``."""
        return self.model.snapshot(), {lease: ttl_s for lease, (ttl_s, _) in self._ends.items()}

    def restore(self, saved: Saved) -> None:
        """Restart from a snapshot: connections break, revisions go back, and the snapshot's leases start afresh."""
        self.counts["restore"] += 1
        self.restarts += 1
        self.model = saved[0].snapshot()
        while self._ends:
            self._ends.popitem()[1][1].cancel()
        for lease, ttl_s in saved[1].items():
            self._extend(lease, ttl_s)
        self._tell_watches()

    # --- What requests do ---------------------------------------------------------------------------------------------

    def transact(self, compares: Sequence[Compare], success: Sequence[Operation], failure: Sequence[Operation]) -> Done:
        revision = self.model.revision
        done = self.model.transact(compares, success, failure)
        if self.model.revision > revision:
            self._tell_watches()
        return done

    def grant(self, ttl_s: int) -> int:
        number = self.random.getrandbits(62) + 1
        self.model.begin_lease(number)
        self._extend(number, max(ttl_s, LEAST_TTL_S))
        return number

    def keep_alive(self, lease: int) -> int:
        if lease not in self.model.leases:
            raise CallFailed("NOT_FOUND", "etcdserver: requested lease not found")
        self.model.require_writable(self.model.leases[lease])
        ttl_s, _ = self._ends[lease]
        self._extend(lease, ttl_s)
        return ttl_s

    def commit(self, compares: Sequence[Compare], success: Sequence[Operation], failure: Sequence[Operation]) -> Done:
        """Run a client's transaction. The one that crosses the quota may be applied and refused all the same."""
        model, was_full = self.model, self.model.is_full
        try:
            return self.transact(compares, success, failure)
        except CallFailed:
            if model.is_full and not was_full and self.random.random() < self.faults.applied_when_full:
                quota_bytes, model.quota_bytes, model.is_full = model.quota_bytes, 2**62, False
                try:
                    self.transact(compares, success, failure)
                finally:
                    model.quota_bytes, model.is_full = quota_bytes, True
            raise

    def revoke(self, lease: int) -> None:
        self.model.require_writable(self.model.leases.get(lease, ()))
        self.end_lease(lease)

    def compact_to(self, revision: int) -> None:
        if not self.model.is_root:
            raise CallFailed("PERMISSION_DENIED", "etcdserver: permission denied")
        self.model.compact(revision)

    def end_lease(self, lease: int) -> None:
        self.model.end_lease(lease)
        self._ends.pop(lease)[1].cancel()
        self._tell_watches()

    def _extend(self, lease: int, ttl_s: int) -> None:
        if lease in self._ends:
            self._ends[lease][1].cancel()
        delay_ms = ttl_s * 1_000 + self.random.randint(0, 500)
        self._ends[lease] = ttl_s, self.scheduler.call_later(delay_ms, self._expire, lease)

    def _expire(self, lease: int) -> None:
        if not self.faults.is_silent:
            self.counts["expired_lease"] += 1
            self.end_lease(lease)

    def _tell_watches(self) -> None:
        for watch in self.watches:
            watch.look()

    def delay_ms(self) -> int:
        """How long the next message travels."""
        return int(self.random.random() ** 4 * 10)


class FakeClient:
    """See :class:`~django_keyspace.node.etcd.interfaces.Etcd`."""

    def __init__(self, etcd: FakeEtcd, scheduler: Scheduler) -> None:
        self._etcd = etcd
        self._scheduler = scheduler
        self._under_way: dict[int, Callable[[Any], None]] = {}
        self._serial = 0
        self._watches: list[FakeWatch] = []
        self._is_closed = False
        self._cuts = 0
        self.is_cut = False

    @property
    def trouble(self) -> str:
        return "simulated" if self.is_cut or self._etcd.faults.is_silent else ""

    @property
    def quota_bytes(self) -> int | None:
        return self._etcd.model.quota_bytes

    @property
    def used_bytes(self) -> int:
        return self._etcd.model.size_bytes

    @property
    def connection(self) -> int:
        return self._cuts + self._etcd.restarts

    def cut(self) -> None:
        """Nothing gets through to etcd, nor back."""
        self.is_cut = True
        self._cuts += 1
        self._etcd.counts["cut"] += 1

    def mend(self) -> None:
        """Restore the connection."""
        self.is_cut = False
        for watch in self._watches:
            watch.look()
        self._watches = [watch for watch in self._watches if watch.is_open]

    def transact(
        self,
        compares: Sequence[Compare],
        success: Sequence[Operation],
        failure: Sequence[Operation],
        done: Callable[[Done | EtcdError], None],
    ) -> None:
        self._ask(done, self._etcd.commit, tuple(compares), tuple(success), tuple(failure))

    def hurry(self) -> None:
        """Its watches gather nothing."""

    def watch(
        self, begin: bytes, end: bytes, revision: int, on_events: Callable[[Events | EtcdError], None]
    ) -> FakeWatch:
        watch = FakeWatch(self._etcd, self, self._scheduler, (begin, end), revision, on_events)
        if self._is_closed:
            self._scheduler.call_soon(watch.tell, _closed())
        else:
            self._watches.append(watch)
            self._etcd.scheduler.call_later(self._etcd.delay_ms(), watch.begin)
        return watch

    def grant(self, ttl_s: int, done: Callable[[int | EtcdError], None]) -> None:
        self._ask(done, self._etcd.grant, ttl_s)

    def keep_alive(self, lease: int, done: Callable[[int | EtcdError], None]) -> None:
        self._ask(done, self._etcd.keep_alive, lease)

    def revoke(self, lease: int, done: Callable[[EtcdError | None], None]) -> None:
        self._ask(lambda answer: done(None if isinstance(answer, EtcdLeaseLost) else answer), self._etcd.revoke, lease)

    def compact(self, revision: int, done: Callable[[EtcdError | None], None]) -> None:
        self._ask(
            lambda answer: done(None if isinstance(answer, EtcdCompacted) else answer),
            self._etcd.compact_to,
            revision,
        )

    def close(self) -> None:
        """Requests that are under way may still be carried out. A process that was killed closes its connection, too."""
        self._is_closed = True
        under_way, self._under_way = self._under_way, {}
        for done in under_way.values():
            self._scheduler.call_soon(done, _closed())
        for watch in self._watches:
            if watch.is_open:
                watch.end(_closed())
        self._watches.clear()

    def _ask(self, done: Callable[[Any], None], work: Callable[..., Any], *arguments: Any) -> None:
        if self._is_closed:
            self._scheduler.call_soon(done, _closed())
            return
        self._serial += 1
        self._under_way[self._serial] = done
        etcd, chance = self._etcd, self._etcd.random.random()
        delay_ms = etcd.delay_ms()
        if etcd.faults.is_silent or self.is_cut or chance < etcd.faults.lost_request:
            etcd.counts["lost_request"] += 1
        elif chance < etcd.faults.lost_request + etcd.faults.lost_answer:
            etcd.counts["lost_answer"] += 1
            # It may be carried out after the caller was told that its outcome is unknown.
            delay_ms = etcd.random.choice((delay_ms, etcd.random.randint(0, 2 * etcd.timeout_ms)))
            etcd.scheduler.call_later(delay_ms, self._carry_out, None, work, arguments)
        else:
            etcd.scheduler.call_later(delay_ms, self._carry_out, self._serial, work, arguments)
            return
        # A connection that breaks is noticed at once, one that is cut off only by the time-out.
        late_ms = etcd.random.choice((etcd.delay_ms(), etcd.timeout_ms))
        etcd.scheduler.call_later(late_ms, self._answer, self._serial, EtcdUnknown("etcd did not answer: simulated."))

    def _carry_out(self, serial: int | None, work: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        unknown = EtcdUnknown("etcd did not answer: simulated.")
        answer: Any = unknown
        if not self._etcd.faults.is_silent:
            try:
                answer = work(*arguments)
            except CallFailed as failed:
                answer = explain(failed).error
        if self.is_cut:
            answer = unknown
        if serial is not None:
            self._etcd.scheduler.call_later(self._etcd.delay_ms(), self._answer, serial, answer)

    def _answer(self, serial: int, answer: Any) -> None:
        done = self._under_way.pop(serial, None)
        if done is not None:
            self._scheduler.call_soon(self.deliver, done, answer)

    def deliver(self, done: Callable[[Any], None], answer: Any) -> None:
        """Deliver a reply. The simulator recognizes this method by name when a paused process resumes."""
        done(answer)


class FakeWatch:
    """See :class:`~django_keyspace.node.etcd.interfaces.Watch`."""

    def __init__(
        self,
        etcd: FakeEtcd,
        client: FakeClient,
        scheduler: Scheduler,
        keys: tuple[bytes, bytes],
        revision: int,
        on_events: Callable[[Events | EtcdError], None],
    ) -> None:
        self._etcd = etcd
        self._client = client
        self._connection = client.connection
        self._scheduler = scheduler
        self._keys = keys
        self._next_revision = revision
        self._on_events: Callable[[Events | EtcdError], None] | None = on_events
        self._is_looking = False
        self.is_open = True

    def cancel(self) -> None:
        self._on_events = None
        self._leave()

    def begin(self) -> None:
        """The request has arrived."""
        if self.is_open:
            self._next_revision = self._next_revision or self._etcd.model.revision + 1
            self._etcd.watches.append(self)
            self.look()

    def look(self) -> None:
        """Notify the watch of new events after a delay."""
        if self._is_looking or not self.is_open:
            return
        self._is_looking = True
        faults, delay_ms = self._etcd.faults, self._etcd.delay_ms()
        if faults.late_watch and self._etcd.random.random() < faults.late_watch:
            self._etcd.counts["late_watch"] += 1
            delay_ms = self._etcd.random.randint(0, faults.late_ms)
        self._etcd.scheduler.call_later(delay_ms, self._send)

    def _send(self) -> None:
        self._is_looking = False
        model = self._etcd.model
        if not self.is_open or self._etcd.faults.is_silent or self._client.is_cut:
            return
        if self._connection != self._client.connection:
            self.end(EtcdUnknown("The connection to etcd was lost: simulated."))
            return
        if self._next_revision > model.revision:
            return
        last = min(model.revision, self._next_revision + self._etcd.random.choice((0, 2, 1_000)))
        try:
            changed = model.changes(*self._keys, self._next_revision, last)
        except CallFailed as failed:
            self._etcd.counts["compacted_watch"] += 1
            self.end(explain(failed).error)
            return
        self._next_revision = last + 1
        if changed:
            self._scheduler.call_soon(self.tell, Events(changed[-1].mod_revision, changed))
        if last < model.revision:
            self.look()

    def end(self, error: EtcdError) -> None:
        """Nothing more comes after an error."""
        self._leave()
        self._scheduler.call_soon(self.tell, error)

    def _leave(self) -> None:
        self.is_open = False
        if self in self._etcd.watches:
            self._etcd.watches.remove(self)

    def tell(self, news: Events | EtcdError) -> None:
        if self._on_events is not None:
            self._on_events(news)


def _closed() -> EtcdUnknown:
    return EtcdUnknown("The connection to etcd was closed before the answer came.")
