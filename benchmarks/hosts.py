"""Hosts on one machine: network namespaces, joined pairwise by links with a round trip of one millisecond.

The namespaces have no names and no link to the machine's network, so they vanish with the benchmark's processes. Each link delays
one direction by the whole round trip, because ``wirefilter`` counts in whole milliseconds.
"""

import ctypes
import itertools
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.servers import START_TIMEOUT_SECONDS, Host, ServerFailed

DELAY_MS = 1
PROBE_TIMEOUT_S = 1.0
PROBE_INTERVAL_S = 0.2
_CLONE_NEWNET = 0x4000_0000


class NoNetwork(Exception):
    """This machine cannot make the hosts. The message says what it lacks."""


def require(packages: dict[str, str], remedy: str = "") -> None:
    """Raise :class:`NoNetwork` unless these programs are installed. ``packages`` has each one's Debian package."""
    if missing := [program for program in packages if shutil.which(program) is None]:
        names = " ".join(dict.fromkeys(packages[program] for program in missing))
        raise NoNetwork(f"{remedy}Not installed: {', '.join(missing)}. On Debian, run: apt-get install {names}")


class Network:
    """The hosts and their links. Create it with :func:`running`.

    Attributes:
        hosts: all hosts. This process runs on the last one.
        method: what delays the links: ``netem`` or ``wirefilter``.
    """

    def __init__(self, size: int, folder: Path, stack: ExitStack) -> None:
        self._folder, self._stack = folder, stack
        self._probes: dict[Host, socket.socket] = {}
        self.hosts = [self._enter_new_host(f"10.0.0.{number}") for number in range(1, size + 1)]
        self._pairs = list(itertools.combinations(self.hosts, 2))
        self.method = "netem" if self._has_netem() else "wirefilter"
        if self.method == "wirefilter":
            require({"vde_switch": "vde-switch", "wirefilter": "vde-wirefilter"}, "This kernel has no netem. ")
        for one, other in self._pairs:
            (self._link_by_netem if self.method == "netem" else self._link_by_wirefilter)(one, other)
            for host, peer in ((one, other), (other, one)):
                _run(host, f"ip address add {host.address} peer {peer.address} dev {_device(peer)}")
                _run(host, f"ip link set {_device(peer)} up")
        for host, probe in self._probes.items():
            probe.bind((host.address, 0))
        _wait_for("The links carry no packets", lambda: len(self.round_trips_ms()) == len(self._pairs), folder)

    def _enter_new_host(self, address: str) -> Host:
        """Move this thread into a new namespace, which an open descriptor keeps alive."""
        if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
            reason = os.strerror(ctypes.get_errno())
            raise NoNetwork(f"Cannot create a network namespace: {reason}. It takes the capability CAP_SYS_ADMIN.")
        descriptor = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        self._stack.callback(os.close, descriptor)
        host = Host(address, f"/proc/{os.getpid()}/fd/{descriptor}")
        self._probes[host] = self._stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        self._probes[host].settimeout(PROBE_TIMEOUT_S)
        _run(host, "ip link set lo up")
        return host

    def _has_netem(self) -> bool:
        try:
            _run(self.hosts[0], "tc qdisc add dev lo root netem")
        except NoNetwork:
            return False
        _run(self.hosts[0], "tc qdisc delete dev lo root")
        return True

    def _link_by_netem(self, one: Host, other: Host) -> None:
        _run(one, f"ip link add {_device(other)} type veth peer name {_device(one)} netns {other.namespace}")
        _run(one, f"tc qdisc add dev {_device(other)} root netem delay {DELAY_MS}ms limit 100000")

    def _link_by_wirefilter(self, one: Host, other: Host) -> None:
        """Join two tap devices. The switch only adapts one of them: wirefilter can open no more than one itself."""
        name = f"{_device(one)}-{_device(other)}"
        _run(one, f"ip tuntap add {_device(other)} mode tap")
        _run(other, f"ip tuntap add {_device(one)} mode tap")
        plug = self._folder / name
        self._start(one, name, "vde_switch", "--hub", "--tap", _device(other), "--sock", str(plug))
        _wait_for("vde_switch did not start", (plug / "ctl").exists, self._folder)
        self._start(other, name, "wirefilter", "-v", f"{plug}:tap://{_device(one)}", "-d", f"LR{DELAY_MS}")

    def _start(self, host: Host, link: str, *command: str) -> None:
        # Both programs exit when their input closes, so they end even if this process is killed.
        with (self._folder / f"{link}.log").open("ab") as log:
            process = subprocess.Popen([*host.prefix, *command], stdin=subprocess.PIPE, stdout=log, stderr=log)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)

    def round_trips_ms(self) -> list[float]:
        """Send a datagram there and back on each link. Returns the times of those that came back."""
        times_ms = []
        for one, other in self._pairs:
            began_s, token = time.monotonic(), os.urandom(16)
            try:
                for sender, receiver in ((one, other), (other, one)):
                    self._probes[sender].sendto(token, self._probes[receiver].getsockname())
                    while self._probes[receiver].recv(len(token)) != token:
                        continue  # an earlier probe that timed out
            except TimeoutError:
                continue
            times_ms.append((time.monotonic() - began_s) * 1000)
        return times_ms

    @contextmanager
    def probing(self) -> Iterator[list[float]]:
        """Yield a list that fills with round trips while the block runs. They grow when the processors are busy."""
        times_ms, done = self.round_trips_ms(), threading.Event()

        def probe() -> None:
            while not done.wait(PROBE_INTERVAL_S):
                times_ms.extend(self.round_trips_ms())

        thread = threading.Thread(target=probe)
        thread.start()
        try:
            yield times_ms
        finally:
            done.set()
            thread.join()


@contextmanager
def running(size: int, folder: Path) -> Iterator[Network]:
    """Make the hosts for as long as the block runs. This thread leaves the machine's network for good.

    Raises:
        NoNetwork: this is not Linux, the user is not root, or a program is missing.
    """
    if sys.platform != "linux" or os.geteuid() != 0:
        raise NoNetwork("Only root on Linux can create network namespaces. Run this benchmark there with sudo.")
    require({"ip": "iproute2", "tc": "iproute2", "nsenter": "util-linux"})
    with ExitStack() as stack:
        yield Network(size, folder, stack)


def _device(peer: Host) -> str:
    """Return the name that other hosts give their device towards this one."""
    return f"to{peer.address.rpartition('.')[2]}"


def _run(host: Host, command: str) -> None:
    done = subprocess.run([*host.prefix, *command.split()], capture_output=True, text=True)
    if done.returncode:
        raise NoNetwork(f"`{command}` failed: {done.stderr.strip()}")


def _wait_for(failure: str, condition: Callable[[], bool], folder: Path) -> None:
    give_up_s = time.monotonic() + START_TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > give_up_s:
            logs = "".join(log.read_text(errors="replace") for log in sorted(folder.glob("*.log")))
            raise ServerFailed(f"{failure} within {START_TIMEOUT_SECONDS:.0f} s.\n{logs}")
        time.sleep(0.02)
