"""Clients of Kyoto Tycoon and Tokyo Tyrant at a cluster: any node serves them."""

import http.client
import socket
from collections.abc import Iterator
from struct import pack

import pytest

from django_keyspace.testing import RunningCluster, running_cluster

pytestmark = [pytest.mark.exhaustive, pytest.mark.node]


FILES = {
    "kyoto.lua": "kt = __kyototycoon__ function visit(inmap, outmap) outmap.n = kt.db:increment('visits', 1) return 0 end",
    "tokyo.lua": "function greet(key, value) return _putcat(key, value) and _get(key) or nil end",
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningCluster]:
    folder = tmp_path_factory.mktemp("scripts")
    for name, source in FILES.items():
        (folder / name).write_text(source)
    with running_cluster(3, kyoto="127.0.0.1:0", tyrant="127.0.0.1:0", scripts=folder) as cluster:
        yield cluster


def rpc(address: str, name: str, body: str) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection(address, timeout=20)
    try:
        connection.request("POST", f"/rpc/{name}", body, {"Content-Type": "text/tab-separated-values"})
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def tyrant(address: str, request: bytes) -> bytes:
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), timeout=20) as client, client.makefile("rb") as file:
        client.sendall(b"\xc8" + request)
        assert file.read(1) == b"\0"
        return file.read(int.from_bytes(file.read(4), "big"))


def test_every_node_answers_as_the_leader_does(cluster: RunningCluster) -> None:
    nodes = list(cluster.nodes.values())
    for number, node in enumerate(nodes, 1):
        assert rpc(node.facts["kyoto"], "set", f"key\tlatest\nvalue\t{node.node_id}\n") == (200, b"")
        assert {rpc(one.facts["kyoto"], "get", "key\tlatest\n") for one in nodes} == {
            (200, f"value\t{node.node_id}\n".encode())
        }
        get = b"\x30" + pack("!I", 6) + b"latest"
        assert {tyrant(one.facts["tyrant"], get) for one in nodes} == {node.node_id.encode()}
        assert rpc(node.facts["kyoto"], "increment", "key\tn\nnum\t1\n") == (200, b"num\t%d\n" % number)
        assert rpc(node.facts["kyoto"], "add", "key\tn\nvalue\t1\n")[0] == 450
        added = f"name\thset\n_table_key\th\n_key\t{node.node_id}\n_value\t1\n"
        assert rpc(node.facts["kyoto"], "play_script", added) == (200, b"_num\t1\n")
    assert rpc(nodes[0].facts["kyoto"], "match_prefix", "prefix\t\n") == (200, b"num\t3\n_h\t0\n_latest\t1\n_n\t2\n")


def test_original_kyoto_scripts_run_on_every_node(cluster: RunningCluster) -> None:
    for number, node in enumerate(cluster.nodes.values(), 1):
        assert rpc(node.facts["kyoto"], "play_script", "name\tvisit\n") == (200, b"_n\t%d\n" % number)
        greet = b"\x68" + pack("!IiII", 5, 0, 1, 1) + b"greet" + b"g" + b"x"
        assert tyrant(node.facts["tyrant"], greet) == b"x" * number
