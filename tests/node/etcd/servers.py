"""Real members of etcd for tests: Debian's ``etcd``, on free ports of 127.0.0.1, with their data in a temporary folder."""

import os
import shutil
import signal
import subprocess
import time
import urllib.request
from pathlib import Path

import pytest

from django_keyspace.node.process import free_ports
from django_keyspace.node.settings.etcd_options import EtcdOptions
from tests.support.certificates import Certificates

needs_etcd = pytest.mark.skipif(shutil.which("etcd") is None, reason="etcd is not installed (Debian: etcd-server)")
START_S = 30


class RealEtcd:
    """A cluster of etcd.

    Arguments:
        folder: for its data and its log.
        members: how many.
        certificates: for TLS; None without.
        flags: more arguments for each member.
    """

    def __init__(
        self, folder: Path, members: int = 1, certificates: Certificates | None = None, flags: tuple[str, ...] = ()
    ) -> None:
        self.folder = folder
        self.certificates = certificates
        self._flags = flags
        self._login: tuple[str, ...] = ()
        ports = free_ports(3 * members)
        self.ports, self._peer_ports, self._metrics_ports = ports[::3], ports[1::3], ports[2::3]
        self._processes: list[subprocess.Popen[bytes] | None] = [None] * members
        for number in range(members):
            self.start(number)
        try:
            self.wait_until_healthy()
        except BaseException:
            self.stop()
            raise

    def address(self, *numbers: int) -> str:
        """The address for a client that knows some members, or all."""
        ports = [self.ports[number] for number in numbers] or self.ports
        scheme = "etcds" if self.certificates else "etcd"
        return f"{scheme}://{','.join(f'127.0.0.1:{port}' for port in ports)}/test"

    @property
    def options(self) -> EtcdOptions:
        """What a client needs."""
        return EtcdOptions(ca=self.certificates.ca) if self.certificates else EtcdOptions()

    def start(self, number: int) -> None:
        """Start a member."""
        scheme = "https" if self.certificates else "http"
        client, peer = f"{scheme}://127.0.0.1:{self.ports[number]}", f"http://127.0.0.1:{self._peer_ports[number]}"
        command = [
            "etcd", *self._identity(number), "--snapshot-count", "5000", "--bcrypt-cost", "4", "--listen-client-urls", client,
            "--advertise-client-urls", client, "--listen-peer-urls", peer, "--heartbeat-interval", "50",
            "--election-timeout", "500", "--listen-metrics-urls", f"http://127.0.0.1:{self._metrics_ports[number]}",
            *self._flags,
        ]  # fmt: skip
        if self.certificates:
            command += ["--cert-file", self.certificates.cert, "--key-file", self.certificates.key]
        with open(self.folder / f"m{number}.log", "ab") as log:
            self._processes[number] = subprocess.Popen(command, stdout=log, stderr=log)

    def _identity(self, number: int) -> list[str]:
        peers = [f"http://127.0.0.1:{port}" for port in self._peer_ports]
        cluster = ",".join(f"m{place}={peer}" for place, peer in enumerate(peers))
        return [
            f"--name=m{number}",
            f"--data-dir={self.folder / f'm{number}'}",
            f"--initial-advertise-peer-urls={peers[number]}",
            f"--initial-cluster={cluster}",
        ]

    def enable_auth(self) -> dict[str, str]:
        """Require a login. Returns the node options for a user who may read and write only ``keyspace/``."""
        for command in (
            "user add root:secret", "user grant-role root root", "user add shop:hunter2", "role add shop",
            "role grant-permission shop readwrite keyspace/ --prefix", "user grant-role shop shop", "auth enable",
        ):  # fmt: skip
            self.control(*command.split())
        self._login = ("--user=root:secret",)
        password = self.folder / "password"
        password.touch(0o600)
        password.write_text("hunter2")
        return {"etcd_user": "shop", "etcd_password_file": str(password)}

    def save(self) -> None:
        """Save a snapshot for :meth:`restore`."""
        self.control("snapshot", "save", str(self.folder / "snapshot"))

    def restore(self) -> None:
        """Kill all members, and restart them from the saved snapshot."""
        self.stop()
        for number in range(len(self.ports)):
            shutil.rmtree(self.folder / f"m{number}")
            command = [shutil.which("etcdutl") or "etcdctl", "snapshot", "restore", str(self.folder / "snapshot")]
            subprocess.run([*command, *self._identity(number)], check=True, capture_output=True)
        for number in range(len(self.ports)):
            self.start(number)
        self.wait_until_healthy()

    def restart(self, number: int) -> None:
        """Shut a member down cleanly, and start it again."""
        process = self._processes[number]
        process.terminate()
        process.wait(START_S)
        self.start(number)
        self.wait_until_healthy()

    def wait_until_healthy(self, *numbers: int) -> None:
        """Return when some members, or all, know a leader and can write."""
        deadline_s = time.monotonic() + START_S
        for port in [self._metrics_ports[number] for number in numbers] or self._metrics_ports:
            while True:
                try:
                    with urllib.request.urlopen(f"http://127.0.0.1:{port}/health", timeout=5) as answer:
                        if b'"true"' in answer.read():
                            break
                except OSError:
                    pass
                if time.monotonic() > deadline_s:
                    logs = "\n".join(log.read_text()[-2_000:] for log in sorted(self.folder.glob("*.log")))
                    raise RuntimeError(f"etcd did not start within {START_S} s:\n{logs}")
                time.sleep(0.05)

    def leader(self) -> int:
        """The number of the member that leads."""
        while True:
            for number, port in enumerate(self._metrics_ports):
                process = self._processes[number]
                if process is None:
                    continue
                with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=5) as answer:
                    if b"\netcd_server_is_leader 1" in answer.read():
                        return number
            time.sleep(0.05)

    def kill(self, number: int) -> None:
        """End a member without warning."""
        process, self._processes[number] = self._processes[number], None
        if process is not None:
            process.kill()
            process.wait()

    def pause(self, number: int) -> None:
        """Stop a member's process; its connections stay open."""
        self._signal(number, signal.SIGSTOP)

    def resume(self, number: int) -> None:
        """Let a stopped process go on."""
        self._signal(number, signal.SIGCONT)

    def stop(self) -> None:
        """End all members."""
        for number in range(len(self._processes)):
            self.kill(number)

    def control(self, *arguments: str, given: str = "") -> str:
        """Run ``etcdctl`` on the first member, and return what it prints. ``given`` is its input."""
        patience = "--dial-timeout=60s", "--command-timeout=60s"  # a busy machine takes its time
        command = ["etcdctl", "--endpoints", f"127.0.0.1:{self.ports[0]}", *patience, *self._login, *arguments]
        done = subprocess.run(
            command, input=given, capture_output=True, text=True, env={"ETCDCTL_API": "3", "PATH": os.environ["PATH"]}
        )
        if done.returncode:
            raise RuntimeError(f"etcdctl {' '.join(arguments)}: {done.stderr}")
        return done.stdout

    def _signal(self, number: int, name: signal.Signals) -> None:
        process = self._processes[number]
        if process is not None:
            process.send_signal(name)
