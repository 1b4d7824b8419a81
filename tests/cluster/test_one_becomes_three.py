"""A standalone node grows into a cluster of three, with its data, while a site uses it."""

import json
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from django_keyspace.client.remote import RemoteEngine
from django_keyspace.protocol.addresses import parse_location
from django_keyspace.testing import running_node
from django_keyspace.testing.cluster import _free_ports, ask_node, await_found

pytestmark = pytest.mark.exhaustive

VALUE = (1, 0, b"kept")


def members(*arguments: str) -> str:
    command = [sys.executable, "-m", "django_keyspace.management", "keyspace_members", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout


class Site(threading.Thread):
    """Counts and reads without a pause; an error ends it."""

    def __init__(self, location: str, key: bytes) -> None:
        super().__init__()
        self.key = key
        self.engine = RemoteEngine(parse_location(location).endpoints, timeout_ms=20_000)
        self.counted = 0
        self.error: Exception | None = None
        self.ends = False

    def run(self) -> None:
        try:
            while not self.ends:
                self.counted += 1
                assert self.engine.execute("incr", 0, self.key, 1, 0, None, 0) == self.counted
                assert self.engine.execute("get", 0, b"before") is not None
        except Exception as error:
            self.error = error


def test_standalone_node_grows_into_a_three_node_cluster(tmp_path: Path) -> None:
    addresses = [f"127.0.0.1:{port}" for port in _free_ports(3)]
    with running_node(data=tmp_path / "n1", node_id="n1", listen=addresses[0], durability="commit") as node:
        site = Site(node.location, b"n")
        local = Site(f"keyspace+unix://{node.data}/node.sock?database=0", b"local")
        for number in range(100):
            site.engine.execute("set", 0, b"k%d" % number, VALUE, None, "always")
        site.engine.execute("set", 0, b"before", VALUE, None, "always")
        site.start()
        local.start()
        assert await_found(lambda: site.counted > 100 or None)
        assert "n1 is the first member of a cluster" in members("create", "--location", addresses[0])
        counted = site.counted
        with (
            running_node(data=tmp_path / "n2", node_id="n2", listen=addresses[1], join=addresses[0]) as second,
            running_node(data=tmp_path / "n3", node_id="n3", listen=addresses[2], join=addresses[0]),
        ):
            for name in ("n2", "n3"):
                members("add", name, "--location", addresses[0])
            assert await_found(lambda: site.counted > counted + 100 or None) or site.error
            for one in (site, local):
                one.ends = True
                one.join()
                assert one.error is None
            found = json.loads(members("list", "--json", "--location", addresses[0]))["members"]
            assert {(row["name"], row["role"], row["address"]) for row in found} == {
                (f"n{number}", "voter", address) for number, address in enumerate(addresses, 1)
            }
            node.kill()
            assert await_found(lambda: ask_node(second, "members")["leader"] in ("n2", "n3") or None)
            engine = RemoteEngine(parse_location(f"keyspace://{','.join(addresses)}").endpoints, timeout_ms=20_000)
            assert engine.execute("incr", 0, b"n", 1, 0, None, 0) == site.counted + 1
            assert all(engine.execute("get_many", 0, [b"k%d" % number for number in range(100)]))
            engine.close()
            assert not (tmp_path / "n1" / "store").exists()
            node.start()  # a member from now on
