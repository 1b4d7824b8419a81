"""Takes the README's view through the guides' routine changes, in a worker that is never restarted."""

import contextlib
import http.client
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import AuthenticationFailed, NoLeader
from django_keyspace.node.process import free_ports
from django_keyspace.testing import running_node
from tests.management.conftest import Ran, run
from tests.support.doc_pages import blocks, read
from tests.support.waiting import WAIT_S, await_condition

pytestmark = [
    pytest.mark.slow,
    pytest.mark.node,
    pytest.mark.skipif(sys.platform != "linux", reason="the recipes are for Linux"),
    pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed"),
]
NODE_GUIDE = read("docs/deploy/node.md")
CLUSTER_GUIDE = read("docs/deploy/cluster.md")
SECURITY_GUIDE = read("docs/deploy/security.md")
NAMES = ("n1", "n2", "n3")
MANAGE = "from django.core.management import execute_from_command_line; execute_from_command_line()"


def commands_in(page: str, start: str) -> list[str]:
    """Return the commands of a page that start with these words."""
    return re.findall(f"{re.escape(start)}[^`\n]*", page.replace("\\\n", ""))


class Deployment:
    """A web host and three hosts for nodes. Each is a folder with its own secret file and certificate."""

    def __init__(self, root: Path, stack: contextlib.ExitStack) -> None:
        self.root = root
        self.stack = stack
        self.visitors = contextlib.ExitStack()
        self.addresses = {name: f"127.0.0.1:{port}" for name, port in zip(NAMES, free_ports(3), strict=True)}
        self.commands: dict[str, list[str]] = {}
        self.nodes: dict[str, subprocess.Popen[bytes]] = {}
        self.visits: list[Any] = []
        for host in ("site", *NAMES):
            (root / host).mkdir()
            (root / host / "keyspace.secret").touch(0o600)
            (root / host / "manage.py").write_text(MANAGE)
            (root / host / "conf.py").write_text("INSTALLED_APPS = ['django_keyspace']")
        create_ca, _ = commands_in(NODE_GUIDE, "openssl req")
        subprocess.run(shlex.split(create_ca), cwd=root, check=True, capture_output=True)

    def issue_certificate(self, name: str) -> None:
        _, issue = commands_in(NODE_GUIDE, "openssl req")
        issue = issue.replace("10.0.0.1", "127.0.0.1").replace("out node", f"out {name}/node")
        subprocess.run(shlex.split(issue), cwd=self.root, check=True, capture_output=True)

    def write_secret(self, host: str, *lines: str) -> None:
        (self.root / host / "keyspace.secret").write_text("\n".join(lines))

    def reload(self, name: str) -> None:
        before = self.log(name).count("Reloaded the secret")
        self.nodes[name].send_signal(signal.SIGHUP)
        await_condition(lambda: self.log(name).count("Reloaded the secret") > before)

    def log(self, host: str) -> str:
        return (self.root / host / "log").read_text()

    def spawn(self, host: str, command: list[str], **options: Any) -> subprocess.Popen[bytes]:
        folder = self.root / host
        variables = {"DJANGO_SETTINGS_MODULE": "conf", "KEYSPACE_SECRET_FILE": str(folder / "keyspace.secret")}
        _, *words = command
        with (folder / "log").open("a") as log:
            process = subprocess.Popen(
                [sys.executable, *words], cwd=folder, env=os.environ | variables, stdout=log, stderr=log, **options
            )
        self.stack.enter_context(process)
        self.stack.callback(process.terminate)
        return process

    def start(self, name: str) -> None:
        self.nodes[name] = self.spawn(name, self.commands[name])

    def stop(self, name: str) -> None:
        self.nodes[name].terminate()
        assert self.nodes[name].wait(WAIT_S) == 0, self.log(name)

    def restart(self, name: str) -> None:
        self.stop(name)
        self.start(name)
        self.await_status("--check", code=0, words="3 of 3 voters")

    def start_first_node(self) -> None:
        (command,) = commands_in(NODE_GUIDE, "python manage.py keyspace_node --id")
        (tls,) = commands_in(NODE_GUIDE, "--tls-cert node.pem")
        command = re.sub(r"[\d.]+:7080", self.addresses["n1"], command)
        command = command.replace("/var/lib/keyspace", "data").replace("/etc/keyspace/", "")
        tls = tls.replace("ca.pem", "../ca.pem")
        (self.root / "n1/shop.lua").write_text("function price(given) return {} end")
        self.commands["n1"] = shlex.split(f"{command} {tls} --max-bytes 64M --scripts shop.lua")
        self.start("n1")
        self.await_strict_check()

    def convert(self) -> None:
        (create,) = commands_in(CLUSTER_GUIDE, "python manage.py keyspace_members create")
        assert self.spawn("site", shlex.split(create)).wait(WAIT_S) == 0, self.log("site")

    def add_as_printed(self, name: str, *flags: str) -> None:
        (add,) = commands_in(CLUSTER_GUIDE, "python manage.py keyspace_members add")
        adding = self.spawn("site", [*shlex.split(add.replace("n2", name)), *flags])
        printed = await_condition(lambda: re.search(f".* --id {name} --join .*\n", self.log("site")))
        # The printed port may be taken by another test.
        own = f"--tls-cert node.pem --tls-key node-key.pem --data data --listen {self.addresses[name]}"
        self.commands[name] = shlex.split(f"{printed[0]} {own}")
        self.start(name)
        assert adding.wait(WAIT_S) == 0, self.log("site")

    def start_site(self) -> None:
        alias = {
            "BACKEND": "django_keyspace.backend.KeyspaceCache",
            "LOCATION": f"keyspaces://{self.addresses['n1']}/0",
            "OPTIONS": {"tls": {"ca": str(self.root / "ca.pem")}, "timeout_ms": 30_000},
        }
        settings = {
            "SECRET_KEY": "k" * 50,
            "ALLOWED_HOSTS": ["*"],
            "ROOT_URLCONF": "urls",
            "INSTALLED_APPS": ["django_keyspace"],
            "DEBUG_PROPAGATE_EXCEPTIONS": True,
            "CACHES": {"default": alias},
        }
        (self.root / "site/conf.py").write_text(f"globals().update({settings})")
        (view,) = (block.text for block in blocks(read("README.md")) if "def seats" in block.text)
        routes = 'from django.urls import path\nurlpatterns = [path("seats/", seats)]'
        (self.root / "site/urls.py").write_text(f"{view}\n{routes}")
        with socket.create_server(("127.0.0.1", 0)) as listening:
            _, self.port = listening.getsockname()
            command = f"python -m gunicorn -b fd://{listening.fileno()} django.core.wsgi:get_wsgi_application()"
            self.site = self.spawn("site", command.split(), pass_fds=[listening.fileno()])
        is_done = threading.Event()
        visitor = threading.Thread(target=self._keep_visiting, args=(is_done,))
        visitor.start()
        self.visitors.callback(visitor.join)
        self.visitors.callback(is_done.set)
        self.await_visits()

    def restart_site(self) -> None:
        self.site.send_signal(signal.SIGHUP)
        await_condition(lambda: "Worker exiting" in self.log("site"))
        self.await_visits()

    def _keep_visiting(self, is_done: threading.Event) -> None:
        while not is_done.wait(0.02):
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=WAIT_S)) as connection:
                try:
                    connection.request("GET", "/seats/")
                    self.visits.append(json.load(connection.getresponse())["visits"])
                except (OSError, ValueError) as error:
                    self.visits.append(error)

    def await_visits(self) -> None:
        """Wait for further visits. All so far must have succeeded, and have counted once."""
        wanted = len(self.visits) + 3
        await_condition(lambda: len(self.visits) >= wanted)
        assert self.visits[:wanted] == list(range(1, wanted + 1)), self.log("site")

    def manage(self, *words: str) -> Ran:
        """Run a command with the site's files, but in this process, which is much faster."""
        location = "keyspaces://" + ",".join(self.addresses[name] for name in self.nodes)
        files = ["--secret-file", self.root / "site/keyspace.secret", "--tls-ca", self.root / "ca.pem"]
        return run(*words, "--location", location, *files)

    def await_status(self, *flags: str, code: int, words: str = "") -> None:
        give_up_s = time.monotonic() + WAIT_S
        while True:
            ran = self.manage("keyspace_status", *flags)
            if ran.code == code and re.search(words, ran.out):
                return
            assert time.monotonic() < give_up_s, ran
            time.sleep(0.1)

    def await_strict_check(self, code: int = 0, words: str = "") -> None:
        (check,) = commands_in(CLUSTER_GUIDE, "python manage.py keyspace_status")
        _, _, _, *flags = check.split()
        self.await_status(*flags, code=code, words=words)

    def await_risk(self, words: str) -> None:
        self.await_strict_check(code=1, words=f"Risk: .*{words}")

    def lead(self, name: str) -> None:
        await_condition(lambda: self.manage("keyspace_members", "transfer", name).error is None)
        self.await_visits()

    def survive_failovers(self) -> None:
        self.await_strict_check(words="3 of 3 voters")
        # The worker's LOCATION has only n1, so the others lead first and become known to it.
        for name in reversed(NAMES):
            self.lead(name)
            self.restart(name)
            self.await_strict_check()
        self.await_visits()


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    with contextlib.ExitStack() as stack:
        deployment = Deployment(tmp_path, stack)
        with deployment.visitors:  # they leave first, or a last visit would wait for the stopped nodes
            yield deployment


def new_secret() -> str:
    return os.urandom(16).hex()


def become_three(deployment: Deployment) -> None:
    deployment.convert()
    deployment.add_as_printed("n2", "--learner")
    deployment.await_risk("n1 is the only voter")
    assert deployment.manage("keyspace_members", "add", "n2").error is None
    deployment.add_as_printed("n3")


def raise_the_limit(deployment: Deployment) -> None:
    for name in NAMES:
        if name == "n3":
            deployment.await_risk(r"max_bytes.*\(64.0 MiB\) on n3")
        deployment.commands[name] += ["--max-bytes", "128M"]
        deployment.restart(name)


def rotate_the_secret(deployment: Deployment) -> None:
    old = (deployment.root / "site/keyspace.secret").read_text()
    new = new_secret()
    for lines in ((old, new), (new, old), (new,)):
        for name in NAMES:
            deployment.write_secret(name, *lines)
            deployment.await_risk(f"{name}: The secret file")
            deployment.reload(name)
        deployment.write_secret("site", new)


def renew_the_certificates(deployment: Deployment) -> None:
    key = deployment.root / "n2/node-key.pem"
    old_key = key.read_bytes()
    for name in NAMES:
        deployment.issue_certificate(name)
    new_key = key.read_bytes()
    key.write_bytes(old_key)
    deployment.await_risk("n2: The changed certificate files were not loaded")
    key.write_bytes(new_key)


def replace_a_member(deployment: Deployment) -> None:
    deployment.stop("n3")
    shutil.rmtree(deployment.root / "n3/data")
    deployment.await_risk("n3 is unreachable")
    deployment.start("n3")
    deployment.await_risk("keyspace_members add n3")
    assert deployment.manage("keyspace_members", "add", "n3").error is None


def start_on_one_node(deployment: Deployment, secret: str) -> None:
    deployment.write_secret("site", secret)
    for name in NAMES:
        deployment.write_secret(name, secret)
        deployment.issue_certificate(name)
    deployment.start_first_node()
    deployment.start_site()


@pytest.mark.timeout(600)
def test_a_cluster_that_passes_the_strict_check_survives_each_failover(deployment: Deployment) -> None:
    start_on_one_node(deployment, new_secret())
    for change in (become_three, raise_the_limit, rotate_the_secret, renew_the_certificates, replace_a_member):
        change(deployment)
        deployment.survive_failovers()
    assert deployment.log("site").count("Booting worker") == 1


def open_redis_ports(deployment: Deployment) -> list[int]:
    ports = free_ports(len(NAMES))
    for name, port in zip(NAMES, ports, strict=True):
        deployment.commands[name] += ["--redis", f"127.0.0.1:{port}"]
        deployment.restart(name)
    return ports


class SecretHolder:
    """Uses a leaked secret for a cache, for each node's Redis port, and for a learner of its own."""

    def __init__(self, deployment: Deployment, secret: str, redis_ports: list[int]) -> None:
        enter = deployment.stack.enter_context
        ca = str(deployment.root / "ca.pem")
        members = ",".join(deployment.addresses.values())
        options = {"secret": secret, "tls": {"ca": ca}, "replica": False, "timeout_ms": 5_000}
        self.cache = KeyspaceCache(f"keyspaces://{members}/1", {"OPTIONS": options})
        self.redis_clients = [
            enter(redis.Redis("127.0.0.1", port, db=1, password=secret, ssl=True, ssl_ca_certs=ca, retry=None))
            for port in redis_ports
        ]
        files = {"tls_cert": deployment.root / "n1/node.pem", "tls_key": deployment.root / "n1/node-key.pem"}
        shared = {"tls_peer_ca": ca, "max_bytes": "64M", "scripts": deployment.root / "n1/shop.lua"}
        (port,) = free_ports(1)
        learner = running_node(node_id="intruder", listen=str(port), secret=secret, join=members, **files, **shared)
        self.learner = enter(learner)

    def require_access(self) -> None:
        assert self.cache.set("note", "written")
        for client in self.redis_clients:
            assert client.get(":1:note") == b"written"

    def require_no_access(self) -> None:
        # The holder's own learner still answers, so the cache may look for a leader until it runs out of time.
        with pytest.raises((AuthenticationFailed, NoLeader), match="differs from this client's"):
            self.cache.get("note")
        for client in self.redis_clients:
            with pytest.raises(redis.AuthenticationError):
                client.get(":1:note")
        await_condition(lambda: "different secret" in self.learner.errors())


@pytest.mark.timeout(600)
def test_the_steps_after_a_leak_lock_out_a_connected_client(deployment: Deployment) -> None:
    leaked = new_secret()
    start_on_one_node(deployment, leaked)
    become_three(deployment)
    holder = SecretHolder(deployment, leaked, open_redis_ports(deployment))
    holder.require_access()

    recipe = SECURITY_GUIDE.partition("### The secret\n")[2].partition("\n#")[0]
    rotate, remove_members, restart_nodes, restart_sites, check = re.findall(r"(?m)^\d\. (.+)", recipe)
    assert "Rotate the secret" in rotate
    rotate_the_secret(deployment)

    (listing,) = commands_in(remove_members, "keyspace_members")
    assert "intruder" in deployment.manage(*listing.split()).out
    holder.require_access()  # which is why the recipe goes on
    assert deployment.manage("keyspace_members", "remove", "intruder").error is None

    assert "Restart every node" in restart_nodes
    for name in NAMES:
        deployment.restart(name)
    holder.require_no_access()

    assert "Restart the sites" in restart_sites
    deployment.restart_site()

    assert "strict check" in check
    assert "intruder" not in deployment.manage(*listing.split()).out
    deployment.await_strict_check(words="3 of 3 voters")
    deployment.await_visits()
