"""Runs the commands of docs/deploy/etcd.md, with free ports of 127.0.0.1 in place of its hosts."""

import contextlib
import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.node.process import RunningNode, free_ports
from tests.node.etcd.servers import needs_etcd
from tests.support.doc_pages import blocks, read
from tests.support.waiting import await_condition

pytestmark = [
    pytest.mark.slow,
    pytest.mark.node,
    needs_etcd,
    pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl makes the certificates of the page"),
]
PAGE = read("docs/deploy/etcd.md")
MEMBERS = (1, 2, 3)
SECRET = "known to friends only"


def block_with(words: str) -> str:
    (text,) = (block.text for block in blocks(PAGE) if words in block.text)
    return text.replace("\\\n", "")


class Hosts:
    """The hosts of the page, which share one folder."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self._folder = folder
        self._stack = stack
        addresses = [f"10.0.0.{number}:{port}" for number in MEMBERS for port in (2379, 2380)]
        self._ports = dict(zip(addresses, free_ports(len(addresses)), strict=True))
        self._exports: list[str] = []
        secret = folder / "keyspace.secret"
        secret.touch(0o600)
        secret.write_text(SECRET)

    def _localize(self, text: str) -> str:
        for address, port in self._ports.items():
            text = text.replace(address, f"127.0.0.1:{port}")
        text = re.sub(r"IP:10\.0\.0\.\d", "IP:127.0.0.1", text)
        return re.sub("/etc/etcd|/etc/keyspace|/var/lib", str(self._folder), text)

    def shell(self, commands: str) -> subprocess.CompletedProcess[str]:
        """Run commands with the variables that earlier ones have exported."""
        script = "\n".join([*self._exports, commands])
        self._exports += re.findall("^export .*", commands, re.MULTILINE)
        # A busy machine takes its time.
        environment = {"PATH": os.environ["PATH"], "ETCDCTL_DIAL_TIMEOUT": "60s", "ETCDCTL_COMMAND_TIMEOUT": "60s"}
        command = ["sh", "-ec", self._localize(script)]
        return subprocess.run(command, cwd=self._folder, env=environment, capture_output=True, text=True)

    def run(self, commands: str) -> str:
        done = self.shell(commands)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def start_member(self, number: int) -> None:
        line = block_with("etcd --name")
        line = line.replace("--name e1", f"--name e{number}").replace("/var/lib/etcd", f"/var/lib/etcd{number}")
        line = line.replace("-urls https://10.0.0.1", f"-urls https://10.0.0.{number}")
        line = line.replace("--auto-compaction-retention 5m", "--auto-compaction-retention 2s")
        if not re.match(r"etcd Version: 3\.[45]\.", self.run("etcd --version")):
            line = line.replace("--experimental-", "--")
        with open(self._folder / f"e{number}.log", "wb") as log:
            process = subprocess.Popen(shlex.split(self._localize(line)), stdout=log, stderr=log)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)

    def start_node(self, name: str) -> RunningNode:
        words = shlex.split(self._localize(block_with("django_keyspace.node")))
        flags = words[words.index("--secret-file") :]  # RunningNode gives the name, address and folder
        node = RunningNode(self._folder / name, flags, name, "127.0.0.1:0")
        self._stack.callback(node.close)
        node.start()
        return node

    def cache(self, node: RunningNode) -> KeyspaceCache:
        options = {"secret": SECRET, "on_error": "raise", "timeout_ms": 60_000}
        cache = KeyspaceCache(node.location, {"OPTIONS": options})
        self._stack.callback(cache.shutdown)
        return cache


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with contextlib.ExitStack() as stack:
        yield Hosts(tmp_path, stack)


def test_the_recipe_for_production(hosts: Hosts) -> None:
    hosts.run(block_with("openssl req"))
    for number in MEMBERS:
        hosts.start_member(number)
    hosts.run(block_with("user add shop"))
    hosts.run(block_with("auth enable"))
    first = hosts.start_node("web1")
    second = hosts.start_node("web2")
    assert hosts.cache(first).incr("visits", default=0) == 1

    as_shop = 'ETCDCTL_USER="shop:$(cat etcd.password)" etcdctl'
    assert hosts.run(f"{as_shop} get keyspace/shop/head")
    assert "permission denied" in hosts.shell(f"{as_shop} get keyspace/shop-2/head").stderr
    assert "user name is empty" in hosts.shell("unset ETCDCTL_USER; etcdctl get keyspace/shop/head").stderr

    # The nodes ask for no compaction this early.
    oldest = "etcdctl get keyspace/shop/head --rev 2"
    await_condition(lambda: "has been compacted" in hosts.shell(oldest).stderr, what="etcd does not compact by itself")
    assert "reports no quota" not in first.errors()

    _, _, changing = PAGE.partition("### Change the password")
    hosts.run(next(blocks(changing)).text)
    hosts.run(block_with("user passwd"))
    assert hosts.cache(first).incr("visits") == 2
    first.stop()
    assert hosts.cache(second).incr("visits") == 3
