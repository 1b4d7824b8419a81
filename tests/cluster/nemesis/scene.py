"""Helpers for faults: the cluster, its leader, and context managers that inject a fault for one block."""

import contextlib
import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Any

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.testing import RunningNode
from django_keyspace.testing.cluster import await_found

from .disks import HangingDisk
from .etcd_log import EtcdLog
from .namespaces import Namespaces
from .place import Place
from .verify import Broken

TROUBLE_TIMEOUT_S = 60.0


@dataclass
class Scene:
    """What a fault works with.

    Attributes:
        place: the cluster.
        random: of its choices.
    """

    place: Place
    random: Random

    def leader(self) -> str:
        """The current leader."""
        return self.place.leader_name()

    def others(self, name: str) -> list[str]:
        """All but one, in any order."""
        found = [other for other in self.place.nodes if other != name]
        self.random.shuffle(found)
        return found

    @property
    def etcd(self) -> EtcdLog:
        """What orders the writes."""
        if self.place.etcd is None:
            raise RuntimeError("These nodes order the writes themselves.")
        return self.place.etcd

    def peers(self, name: str) -> list[str]:
        """With whom a node talks about the order of writes, in any order."""
        if self.place.etcd is None:
            return self.others(name)
        found = list(self.place.etcd.names)
        self.random.shuffle(found)
        return found

    def node(self, name: str) -> RunningNode:
        """A node's process."""
        return self.place.nodes[name]

    def linger(self, least_s: float = 0.1, most_s: float = 0.6) -> None:
        """Let the fault last for a moment."""
        time.sleep(self.random.uniform(least_s, most_s))

    def successor(self, name: str) -> str:
        """Wait until another node leads, and serves."""
        return self.place.leader_name(other_than=name)

    @contextlib.contextmanager
    def frozen(self, name: str) -> Iterator[None]:
        """A node does nothing, as in a pause of its whole machine."""
        self.node(name).send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.node(name).send_signal(signal.SIGCONT)

    @contextlib.contextmanager
    def cut(self, *directions: tuple[str, str]) -> Iterator[None]:
        """Nothing passes in these directions."""
        net = self.place.net
        if net is None:
            raise RuntimeError("There is nothing between these nodes that could be cut.")
        net.hold(directions)
        try:
            yield
        finally:
            net.release()

    @contextlib.contextmanager
    def unplugged(self, name: str) -> Iterator[None]:
        """A node's cable is pulled."""
        net = self.place.net
        if not isinstance(net, Namespaces):
            raise RuntimeError("These nodes have no cables.")
        net.plug(name, False)
        try:
            yield
        finally:
            net.plug(name, True)

    @contextlib.contextmanager
    def hanging(self, name: str) -> Iterator[None]:
        """A node's disk does not answer."""
        with self._disk(name).hanging():
            yield

    @contextlib.contextmanager
    def without_writes(self, name: str) -> Iterator[None]:
        """A node's file system takes no writes."""
        with self._disk(name).frozen():
            yield

    def _disk(self, name: str) -> HangingDisk:
        disk = self.place.disks[name]
        if not isinstance(disk, HangingDisk):
            raise RuntimeError("This disk never hangs.")
        return disk

    @contextlib.contextmanager
    def clocks(self, **ahead_s: int) -> Iterator[None]:
        """The wall clocks of these nodes are wrong by so many seconds."""
        try:
            for name, seconds in ahead_s.items():
                self.place.clocks.set(name, seconds)
            yield
        finally:
            for name in ahead_s:
                self.place.clocks.set(name, 0)

    @contextlib.contextmanager
    def keeps_time(self) -> Iterator[None]:
        """What was written before the block lives through it as long as it should, and not much longer."""
        began_s = time.monotonic()
        lives_s = {b"lives long": 120, b"lives briefly": 1}
        for key, seconds in lives_s.items():
            self._do("set", 0, key, (2, 0, b"x"), seconds * 1000, "always")
        yield
        is_there = self._do("exists", 0, b"lives long")
        if not is_there and time.monotonic() - began_s < lives_s[b"lives long"]:
            raise Broken("A record of two minutes has expired before.")
        if await_found(lambda: not self._do("exists", 0, b"lives briefly") or None, TROUBLE_TIMEOUT_S) is None:
            raise Broken(f"A record of one second is there after {time.monotonic() - began_s:.0f} s.")

    def _do(self, *call: Any) -> Any:
        """Run a call on the leader, once there is one."""

        def look() -> tuple[Any] | None:
            with contextlib.suppress(KeyspaceError):
                return (self.place.ask(self.leader(), *call, timeout_s=5),)
            return None

        found = await_found(look, TROUBLE_TIMEOUT_S)
        if found is None:
            raise Broken(f"Nobody answers {call}: {[self.place.status(name) for name in self.place.nodes]}")
        return found[0]

    def writes(self) -> None:
        """A write is done, within a few seconds."""
        self._do("set", 0, b"a write", (2, 0, b"x"), None, "always")

    def reads_here(self, name: str) -> None:
        """A node answers from its own copy."""
        try:
            self.place.ask(name, "at", "dirty", 0, None, ("exists", 0, b"k"), timeout_s=TROUBLE_TIMEOUT_S / 2)
        except KeyspaceError as error:
            raise Broken(f"{name} does not answer a dirty read: {error}") from error

    def catches_up(self, name: str) -> None:
        """Wait until a node shows its copy. One that has just started does not."""

        def look() -> bool | None:
            with contextlib.suppress(Broken):
                self.reads_here(name)
                return True
            return None

        if await_found(look, TROUBLE_TIMEOUT_S) is None:
            raise Broken(f"{name} does not catch up: {self.place.status(name)}")

    def knows_leader(self, name: str) -> None:
        """Wait until a node knows who leads. That may change meanwhile, also to this node."""

        def look() -> bool | None:
            status = self.place.status(name)
            return (status is not None and status["leader"] == self.leader()) or None

        if await_found(look, TROUBLE_TIMEOUT_S) is None:
            raise Broken(f"{name} does not know who leads: {self.place.status(name)}")
