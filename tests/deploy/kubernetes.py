"""``python -m tests.deploy.kubernetes``: runs the manifest of docs/deploy/kubernetes.md in network namespaces.

A site sends traffic meanwhile. Each pod gets a new IP address.
Packets to a former address vanish, and lookups of a missing pod's name hang.
The NetworkPolicy is not enforced: ``test_network_policy.py`` checks its rules.
"""

import argparse
import ast
import contextlib
import os
import re
import shlex
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

import yaml
from django.conf import settings

from django_keyspace.backend import KeyspaceCache
from django_keyspace.client.retry_limits import TIMEOUT_MS_DEFAULT
from tests.cluster.nemesis.namespaces import Namespaces, command_within, is_within
from tests.deploy.run import under_traffic
from tests.support.certificates import Certificates
from tests.support.doc_pages import blocks, read
from tests.support.waiting import WAIT_S, await_condition

NAME_SERVER = "10.0.0.254"
PAGE = read("docs/deploy/kubernetes.md")
BLOCKS = [block.text for block in blocks(PAGE)]
TOKEN = "a-token-for-the-metrics"


def block_with(words: str) -> str:
    (text,) = (text for text in BLOCKS if words in text)
    return text


def require_restricted(pod: dict[str, Any]) -> None:
    """Check the settings that the Pod Security Standard "restricted" demands."""
    context, (container,) = pod["securityContext"], pod["containers"]
    assert context["runAsNonRoot"] and context["runAsUser"] and context["seccompProfile"] == {"type": "RuntimeDefault"}
    assert container["securityContext"] == {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}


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
        service, pods, budget, _policy = yaml.safe_load_all(block_with("kind: StatefulSet"))
        spec, labels = pods["spec"], pods["spec"]["template"]["metadata"]["labels"]
        assert spec["podManagementPolicy"] == "Parallel" and service["spec"]["publishNotReadyAddresses"]
        assert service["spec"]["selector"] == budget["spec"]["selector"]["matchLabels"] == labels
        assert service["metadata"]["name"] == spec["serviceName"]
        require_restricted(spec["template"]["spec"])
        (self._container,) = spec["template"]["spec"]["containers"]
        names = [f"{pods['metadata']['name']}-{number}" for number in range(spec["replicas"])]
        self.hosts = {pod: f"{pod}.{spec['serviceName']}" for pod in names}
        self._folder, self._network = folder, Namespaces()
        self._addresses: dict[str, str] = {}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._volumes = {pod: folder / f"data-{pod}" for pod in names}
        self._certificates = Certificates(folder)
        self.issue_certificate()
        (folder / "keyspace.secret").write_text(os.urandom(16).hex())
        (folder / "keyspace.secret").chmod(0o444)
        (folder / "resolv.conf").write_text(f"nameserver {NAME_SERVER}\nsearch .\noptions timeout:15\n")
        (folder / "nsswitch.conf").write_text("hosts: files dns\n")
        for name in ("resolv.conf", "nsswitch.conf"):
            subprocess.run(["mount", "--bind", folder / name, f"/etc/{name}"], check=True)
        server = socket.socket(type=socket.SOCK_DGRAM)
        server.bind((NAME_SERVER, 53))
        threading.Thread(target=serve_names, args=(server, self._addresses), daemon=True).start()

    def issue_certificate(self) -> str:
        cert, _ = self._certificates.issue("node", " ".join(self.hosts.values()))
        return Path(cert).read_text()

    def serves(self, certificate: str) -> bool:
        time.sleep(0.2)
        return all(ssl.get_server_certificate((host, 7080)) == certificate for host in self.hosts.values())

    def switch_to_join(self) -> None:
        others = [word for word in self._container["args"] if not word.startswith("--peer")]
        self._container["args"] = others + re.findall("`(--join=.*?)`", PAGE)

    def start(self, *pods: str) -> None:
        self._create(*pods)
        self.await_probes(*pods)

    def _create(self, *pods: str) -> None:
        secrets = {one["name"]: TOKEN for one in self._container["env"] if "secretKeyRef" in one["valueFrom"]}
        for pod in pods:
            if (self._volumes[pod] / "deleted").exists():
                shutil.rmtree(self._volumes[pod])
            self._addresses[self.hosts[pod]], _, _ = self._network.add(pod).partition(":")
            volumes = {"data": self._volumes[pod], "credentials": self._folder}
            _, *words = (word.replace("$(POD)", pod) for word in self._container["command"] + self._container["args"])
            for mount in self._container["volumeMounts"]:
                words = [word.replace(f"={mount['mountPath']}/", f"={volumes[mount['name']]}/") for word in words]
            command = [*self._network.within(pod), sys.executable, *words, "--attended"]
            with (self._folder / "log").open("a") as log:
                self._processes[pod] = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=log, env=os.environ | secrets
                )

    def await_probes(self, *pods: str) -> None:
        await_condition(lambda: all(self.passes(pod, probe) for pod in pods for probe in ("liveness", "readiness")))

    def passes(self, pod: str, probe: str) -> bool:
        return self.answers(pod, **self._container[f"{probe}Probe"]["httpGet"])

    def answers(self, pod: str, path: str, port: int = 7081, **headers: str) -> bool:
        assert self._processes[pod].poll() is None, f"{pod} has exited"
        request = Request(f"http://{self.hosts[pod]}:{port}{path}", headers=headers)
        with contextlib.suppress(OSError), build_opener(ProxyHandler({})).open(request, timeout=WAIT_S):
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

    def follow(self, words: str) -> None:
        """Run the manual's block of commands that has these words."""
        _, *commands = re.split("(?m)^kubectl ", block_with(words).replace("\\\n", ""))
        for command in commands:
            self._kubectl(shlex.split(command))

    def _kubectl(self, words: list[str]) -> None:
        match words:
            case "scale", "statefulset", "keyspace", "--replicas=0":
                self.stop(*self._processes)
            case "scale", "statefulset", "keyspace", "--replicas=3":
                self._create(*self.hosts)
            case "wait", condition, name, *_:
                if condition == "--for=condition=Ready" and (pod := name.removeprefix("pod/")) in self.hosts:
                    self.await_probes(pod)
            case "apply", "-f", "recover.yaml":
                helper = yaml.safe_load(block_with("kind: Pod\n"))
                require_restricted(helper["spec"])
                (volume,) = helper["spec"]["volumes"]
                self._volumes[helper["metadata"]["name"]] = self._folder / volume["persistentVolumeClaim"]["claimName"]
            case "delete", "pvc", *claims, _:
                for claim in claims:
                    (self._folder / claim / "deleted").touch()  # a claim lasts as long as its pod
            case "delete", "pod", pod if pod in self.hosts:
                self.stop(pod)
                self._create(pod)
            case "delete", "pod", pod:
                del self._volumes[pod]
            case "exec", pod, "--", *command:
                paths = {"python": sys.executable, "/data": self._volumes[pod], "/etc/keyspace": self._folder}
                command = [re.sub("|".join(paths), lambda found: str(paths[found[0]]), word) for word in command]
                environment = {name: value for name, value in os.environ.items() if name in ("PATH", "PYTHONPATH")}
                subprocess.run(command, env=environment, check=True, timeout=2 * WAIT_S)
            case _:
                raise AssertionError(f"kubectl {words} is not imitated")

    def close(self) -> None:
        for pod in list(self._processes):
            self.lose(pod)
        self._network.close()


def count_a_view(alias: dict[str, Any]) -> int:
    settings.configure(SECRET_KEY="k" * 50)
    return KeyspaceCache(alias["LOCATION"], alias).incr("views")


def passes_strict_check(alias: dict[str, Any]) -> bool:
    command = [sys.executable, "-m", "django_keyspace.management", "keyspace_status", "--check", "--strict"]
    command += ["--location", alias["LOCATION"], "--tls-ca", alias["OPTIONS"]["tls"]["ca"]]
    return subprocess.run(command).returncode == 0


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
        pods.switch_to_join()
        for pod in reversed(pods.hosts):
            pods.stop(pod)
            pods.start(pod)
        yield
        pods.lose(leader := await_condition(lambda: cache.members()["leader"]))
        yield
        pods.start(leader)
        yield
        renewed = pods.issue_certificate()
        pods.follow("delete pvc data-keyspace-2")
        await_condition(lambda: pods.answers("keyspace-2", "/readyz"))
        assert not pods.passes("keyspace-2", "readiness"), "the budget would let a voter go"
        pods.follow("add keyspace-2")
        pods.await_probes("keyspace-2")
        await_condition(lambda: pods.serves(renewed), what="the old certificate is still served")
        await_condition(lambda: passes_strict_check(alias), what="the manifest has a risk")
        yield

    pods.start(*pods.hosts)
    report = under_traffic("gunicorn", alias["LOCATION"], alias["OPTIONS"], steps)
    print(report)
    assert not report.problems
    pods.stop(*pods.hosts)
    pods.start(*pods.hosts)
    assert cache.incr("views") == report.pages + 1
    assert pods.answers("keyspace-0", "/metrics", Authorization=f"Bearer {TOKEN}")
    pods.stop("keyspace-2")
    views = cache.incr("views")  # both remaining pods have this write
    pods.lose("keyspace-1")
    pods.follow("--replicas=0")
    pods.follow("--replicas=3")
    pods.await_probes(*pods.hosts)
    with ProcessPoolExecutor(1, get_context("spawn")) as restarted_site:
        assert restarted_site.submit(count_a_view, alias).result() == views + 1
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
