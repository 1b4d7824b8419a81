"""Opens state machines on real disks, and writes to them."""

from pathlib import Path
from random import Random
from typing import Any

from django_keyspace.node.io.disk import HostDisk
from django_keyspace.node.state.entries import LoggedCalls
from django_keyspace.node.state.state_machine import Machine
from django_keyspace.store import StoreOptions
from tests.store.helpers import MIB, small_options

NOW_MS = 1_800_000_000_000
OPTIONS = small_options(max_bytes=4 * MIB)


def write(machine: Machine, *calls: Any, log_ms: int = NOW_MS) -> list[Any]:
    return machine.apply([LoggedCalls(machine.applied_index + 1, log_ms, calls)])[0]


class Host:
    """Where machines are opened, each on a disk of its own."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._machines: list[Machine] = []

    def disk(self, name: str = "n1") -> HostDisk:
        (self._path / name).mkdir(exist_ok=True)
        return HostDisk(str(self._path / name))

    def open(self, name: str = "n1", boot: str = "boot-1", options: StoreOptions = OPTIONS) -> Machine:
        machine = Machine.open(self.disk(name), options, boot, Random(1), upkeep=False)
        self._machines.append(machine)
        return machine

    def begun(self, name: str = "n1", boot: str = "boot-1") -> Machine:
        machine = self.open(name, boot)
        machine.begin()
        return machine

    def close(self) -> None:
        for machine in self._machines:
            machine.close(clean=False)
