"""``python -m tests.deploy.kubernetes``: plays the manifest of docs/cluster.md in network namespaces, under a site's traffic.

Each pod gets a new IP address. Packets to a former address vanish, and lookups of a missing pod's name hang.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import os
import re
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.request import ProxyHandler, build_opener

import yaml
from django.conf import settings

from django_keyspace.backend import KeyspaceCache
from django_keyspace.client.retry_limits import TIMEOUT_MS_DEFAULT
from tests.certificates import Certificates
from tests.cluster.nemesis.namespaces import Namespaces, command_within, is_within
from tests.deploy.run import under_traffic
from tests.doc_pages import blocks, read
from tests.waiting import WAIT_S, await_condition

NAME_SERVER = "10.0.0.254"
BLOCKS = [block.text for block in blocks(read("docs/cluster.md"))]


def serve_names(server: socket.socket, addresses: dict[str, str]) -> None:
    """Answer DNS queries for these names, and ignore all others."""
    while True:
        query, client = server.recvfrom(512)
        labels, at = [], 12
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode())
            at += 1 + length
        if address := addresses.get(".".join(labels)):
            wants_ipv4 = query[at + 2] == 1
            header = query[:2] + bytes.fromhex(f"8180 0001 {wants_ipv4:04x} 0000 0000")
            record = bytes.fromhex("c00c 0001 0001 00000000 0004") + socket.inet_aton(address)
            server.sendto(header + query[12 : at + 5] + (record if wants_ipv4 else b""), client)


class StatefulSet:
    def __init__(self, folder: Path) -> None:
        service, pods, budget = yaml.safe_load_all(next(text for text in BLOCKS if "kind: StatefulSet" in text))
        spec, labels = pods["spec"], pods["spec"]["template"]["metadata"]["labels"]
        assert spec["podManagementPolicy"] == "Parallel" and service["spec"]["publishNotReadyAddresses"]
        assert service["spec"]["selector"] == budget["spec"]["selector"]["matchLabels"] == labels
        assert service["metadata"]["name"] == spec["serviceName"]
        (self._container,) = spec["template"]["spec"]["containers"]
        names = [f"{pods['metadata']['name']}-{number}" for number in range(spec["replicas"])]
        self.hosts = {pod: f"{pod}.{spec['serviceName']}" for pod in names}
        self._folder, self._network = folder, Namespaces()
        self._addresses: dict[str, str] = {}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        Certificates(folder).issue("node", " ".join(self.hosts.values()))
        (folder / "keyspace.secret").write_text(os.urandom(16).hex())
        (folder / "keyspace.secret").chmod(0o444)
        (folder / "resolv.conf").write_text(f"nameserver {NAME_SERVER}\nsearch .\noptions timeout:15\n")
        (folder / "nsswitch.conf").write_text("hosts: files dns\n")
        for name in ("resolv.conf", "nsswitch.conf"):
            subprocess.run(["mount", "--bind", folder / name, f"/etc/{name}"], check=True)
        server = socket.socket(type=socket.SOCK_DGRAM)
        server.bind((NAME_SERVER, 53))
        threading.Thread(target=serve_names, args=(server, self._addresses), daemon=True).start()

    def start(self, *pods: str) -> None:
        """Start pods, and wait for their probes."""
        for pod in pods:
            self._addresses[self.hosts[pod]], _, _ = self._network.add(pod).partition(":")
            volumes = {"data": self._folder / pod, "credentials": self._folder}
            _, *words = (word.replace("$(POD)", pod) for word in self._container["command"] + self._container["args"])
            for mount in self._container["volumeMounts"]:
                words = [word.replace(f"={mount['mountPath']}/", f"={volumes[mount['name']]}/") for word in words]
            command = [*self._network.within(pod), sys.executable, *words, "--attended"]
            with (self._folder / "log").open("a") as log:
                self._processes[pod] = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=log
                )
        await_condition(lambda: all(self._passes(pod, probe) for pod in pods for probe in ("liveness", "readiness")))

    def _passes(self, pod: str, probe: str) -> bool:
        assert self._processes[pod].poll() is None, f"{pod} has exited"
        url = "http://{}:{port}{path}".format(self.hosts[pod], **self._container[f"{probe}Probe"]["httpGet"])
        with contextlib.suppress(OSError), build_opener(ProxyHandler({})).open(url, timeout=WAIT_S):
            return True
        time.sleep(0.1)
        return False

    def stop(self, *pods: str) -> None:
        for pod in pods:
            self._processes[pod].terminate()
        for pod in pods:
            assert self._processes[pod].wait(WAIT_S) == 0
            self.lose(pod)

    def lose(self, pod: str) -> None:
        """Let a pod's host vanish without closing its connections."""
        del self._addresses[self.hosts[pod]]
        self._network.remove(pod)
        with self._processes.pop(pod) as process:
            process.kill()

    def close(self) -> None:
        for pod in list(self._processes):
            self.lose(pod)
        self._network.close()


def play(pods: StatefulSet, folder: Path, timeout_ms: int) -> None:
    (text,) = (text for text in BLOCKS if text.startswith('"LOCATION": "keyspaces://'))
    alias = ast.literal_eval("{" + text.replace("/etc/keyspace", str(folder)) + "}")
    alias["OPTIONS"]["timeout_ms"] = timeout_ms
    # Otherwise the longest wait would mostly measure how long recycled workers take to import Django.
    os.environ["GUNICORN_CMD_ARGS"] = "--preload"
    os.environ.pop("KEYSPACE_SECRET", None)
    os.environ["KEYSPACE_SECRET_FILE"] = str(folder / "keyspace.secret")
    settings.configure(SECRET_KEY="k" * 50)
    cache = KeyspaceCache(alias["LOCATION"], alias)

    def steps(reload: Callable[[], None]) -> Iterator[None]:
        for pod in reversed(pods.hosts):
            pods.stop(pod)
            pods.start(pod)
        yield
        pods.lose(leader := await_condition(lambda: cache.members()["leader"]))
        yield
        pods.start(leader)
        yield

    pods.start(*pods.hosts)
    report = under_traffic("gunicorn", alias["LOCATION"], alias["OPTIONS"], steps)
    print(report)
    assert not report.problems
    pods.stop(*pods.hosts)
    pods.start(*pods.hosts)
    assert cache.incr("views") == report.pages + 1
    trouble = re.search(r".*\n.*(did not close in time|Traceback)(.*\n){1,30}", (folder / "log").read_text())
    assert not trouble, trouble[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--timeout-ms", type=int, default=TIMEOUT_MS_DEFAULT)
    options = parser.parse_args()
    if not is_within():
        command, environment = command_within([sys.executable, "-m", __spec__.name, *sys.argv[1:]], mounts=True)
        os.execvpe(command[0], command, environment)
    with TemporaryDirectory() as folder, contextlib.closing(StatefulSet(Path(folder))) as pods:
        try:
            play(pods, Path(folder), options.timeout_ms)
        except Exception:
            sys.exit(f"{traceback.format_exc()}\nThe nodes' log:\n{Path(folder, 'log').read_text()}")


if __name__ == "__main__":
    main()
