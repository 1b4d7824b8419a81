"""Hosts whose log is in the fake etcd. Requests, answers and the events of watches are their steps."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from django_keyspace.exceptions import KeyspaceError, NoConnection
from django_keyspace.node.etcd.interfaces import EtcdUnknown, Events, Put
from django_keyspace.node.etcd.keys import Keys
from django_keyspace.node.etcd.node import EtcdMember
from django_keyspace.node.settings.config import NodeConfig, parse_listen
from django_keyspace.node.settings.etcd_address import EtcdAddress
from django_keyspace.node.state.data_folder import DataFolder
from django_keyspace.operations import Call
from tests.node.etcd.fake import FakeClient, FakeEtcd
from tests.node.etcd.fleet import answer_copy_request
from tests.stepwise.hosts import Host
from tests.stepwise.network import LATENCY_US, Network, can_reach

LOG = EtcdAddress((), "test")
KEYS = Keys(LOG.name)
ASK_TIMEOUT_S = 10


class _Client(FakeClient):
    """Reports each message as a step, except for those that renew a lease or publish the time."""

    def __init__(self, etcd: FakeEtcd, host: Host) -> None:
        super().__init__(etcd, host.scheduler)
        self._host = host
        self._loop = host.loop
        self._steps = host.network.steps

    def _name_of(self, work: Callable[..., Any], arguments: Sequence[Any]) -> str | None:
        if work == self._etcd.keep_alive:
            return None
        if work != self._etcd.commit:
            return work.__name__
        _, operations, _ = arguments
        if all(isinstance(one, Put) and one.key == KEYS.time for one in operations):
            return None
        first = operations[0]
        return f"{type(first).__name__} {_short(first[0])}"

    def _ask(self, done: Callable[[Any], None], work: Callable[..., Any], *arguments: Any) -> None:
        if self._loop.dead:
            return
        name = self._name_of(work, arguments)

        def answered(answer: Any) -> None:
            if name is None or self._arrives(f"answer to {name}"):
                done(answer)
            else:
                self._scheduler.call_later(self._etcd.timeout_ms, done, EtcdUnknown("etcd did not answer: simulated."))

        super()._ask(answered, work, *arguments)

    def _carry_out(self, serial: int | None, work: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        if name := self._name_of(work, arguments):
            self._steps.arrival(name, self._host, None)
        super()._carry_out(serial, work, arguments)

    def watch(self, begin: bytes, end: bytes, revision: int, on_events: Callable[[Any], None]) -> Any:
        def tell(news: Any) -> None:
            changed = news.changed if isinstance(news, Events) else ()
            keys = [one.key for one in changed if one.key != KEYS.time]
            # A watch that has missed events ends with an error once the connection is back.
            if not keys or self._arrives(f"event for {_short(keys[0])}"):
                on_events(news)

        return super().watch(begin, end, revision, tell)

    def _arrives(self, name: str) -> bool:
        """Take a step, and return whether the message still gets through."""
        self._steps.arrival(name, None, self._host)
        return not self._loop.dead and not self.is_cut


def _short(key: bytes) -> str:
    return key.decode().partition(f"{LOG.name}/")[2]


class EtcdHost(Host):
    """A machine, and the node on it."""

    def __init__(self, network: Network, folder: Path, number: int, etcd: FakeEtcd) -> None:
        super().__init__(network, folder, number)
        self.flags = {"log": LOG}
        self._etcd = etcd
        self._client: _Client | None = None

    def connect_to_etcd(self) -> _Client:
        self._client = _Client(self._etcd, self)
        if self.is_cut_off:
            self._client.cut()
        return self._client

    def _make_member(self, config: NodeConfig, folder: DataFolder) -> Any:
        return EtcdMember(config, LOG, folder, None, self.loop, self._give_up, self._ask)

    def _listen(self) -> None:
        self.copies: dict[int, list[bytes]] = {}

    def _ask(self, address: str, call: Call, take: Callable[[list[Any]], None]) -> None:
        """Send one of the requests with which a node copies another node's store."""
        _, port = parse_listen(address)
        other = self.network.hosts[port]
        steps = self.network.steps
        loop = self.loop
        timeout = loop.call_later(ASK_TIMEOUT_S, take, [NoConnection("No answer in time.")])

        def arrive() -> None:
            steps.arrival(call[0], self, other)
            if not can_reach(self, other) or not other.is_serving:
                return
            try:
                result = answer_copy_request(other.machine, other.runtime.cluster, other.copies, call)
            except KeyspaceError as error:
                result = error
            self.world.at(LATENCY_US, None, answer, result)

        def answer(result: Any) -> None:
            steps.arrival(f"answer to {call[0]}", other, self)
            if can_reach(other, self):
                timeout.cancel()
                loop.call_soon(take, [result])

        self.world.at(LATENCY_US, None, arrive)

    def _end_process(self) -> None:
        super()._end_process()
        if self._client is not None:
            self._client.close()
            self._client = None

    def cut_off(self) -> None:
        super().cut_off()
        if self._client is not None:
            self._client.cut()

    def repair(self) -> None:
        if self._client is not None and self._client.is_cut:
            self._client.mend()
        super().repair()

    def make_snapshot(self) -> None:
        self.runtime._snapshot_maker.make()
