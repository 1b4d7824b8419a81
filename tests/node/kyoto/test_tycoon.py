"""A node's port for Kyoto Tycoon: raw frames, calls over HTTP, bad input, and what other clients see of it."""

import contextlib
import http.client
import pickle
import socket
import ssl
import time
from collections.abc import Iterator
from pathlib import Path
from struct import pack, unpack

import pytest
from django.core.cache import caches
from django.test import override_settings

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.kyoto import KT_JSON, KT_NONE, KyotoTycoon
from django_keyspace.node.settings.cli import config_from
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.operations import PAGE_ROWS_MAX
from django_keyspace.testing import RunningNode, running_node
from django_keyspace.tools.importers.sources import open_source
from tests.support.certificates import Certificates

NEVER = 2**63 - 1
TSV = {"Content-Type": "text/tab-separated-values"}


@pytest.fixture(scope="module")
def serving() -> Iterator[RunningNode]:
    with running_node(kyoto="127.0.0.1:0", value_bytes_max=2**20, databases=2) as node:
        yield node


@pytest.fixture
def node(serving: RunningNode) -> RunningNode:
    for number in range(2):
        call(serving, "clear", f"DB\t{number}\n")
    return serving


def place(node: RunningNode) -> tuple[str, int]:
    host, _, port = node.facts["kyoto"].rpartition(":")
    return host, int(port)


def call(node: RunningNode, name: str, body: str = "", headers: dict[str, str] = TSV) -> tuple[int, dict[str, str]]:
    """One call, and its status and pairs. Values have to be plain text."""
    connection = http.client.HTTPConnection(*place(node), timeout=20)
    try:
        connection.request("POST", f"/rpc/{name}", body.encode(), headers)
        response = connection.getresponse()
        lines = response.read().decode().splitlines()
        return response.status, dict(line.split("\t", 1) for line in lines)
    finally:
        connection.close()


def talk(node: RunningNode, *frames: bytes) -> bytes:
    """Send bytes, end, and read all that comes."""
    with socket.create_connection(place(node), timeout=20) as client:
        client.sendall(b"".join(frames))
        client.shutdown(socket.SHUT_WR)
        found = b""
        while data := client.recv(65_536):
            found += data
        return found


def set_frame(*rows: tuple[int, bytes, bytes, int], flags: int = 0) -> bytes:
    parts = [pack("!HIIq", number, len(key), len(value), xt) + key + value for number, key, value, xt in rows]
    return b"\xb8" + pack("!II", flags, len(rows)) + b"".join(parts)


def keys_frame(magic: bytes, *places: tuple[int, bytes], flags: int = 0) -> bytes:
    parts = [pack("!HI", number, len(key)) + key for number, key in places]
    return magic + pack("!II", flags, len(places)) + b"".join(parts)


def test_records_by_the_binary_protocol(node: RunningNode) -> None:
    before_s = int(time.time())
    rows = [(0, b"a", b"1", NEVER), (1, b"b", b"\xff", 100), (0, b"a", b"2", NEVER)]
    answer = talk(node, set_frame(*rows), keys_frame(b"\xba", (0, b"a"), (1, b"b"), (1, b"a"), (0, b"")))
    assert answer[:10] == b"\xb8" + pack("!I", 3) + b"\xba" + pack("!I", 2)
    assert answer[10:30] == pack("!HIIq", 0, 1, 1, 2**40 - 1) + b"a2"
    number, key_bytes, value_bytes, expires_s = unpack("!HIIq", answer[30:48])
    assert (number, key_bytes, value_bytes, answer[48:]) == (1, 1, 1, b"b\xff")
    assert before_s + 99 <= expires_s <= before_s + 101 + 20
    assert talk(node, keys_frame(b"\xb9", (0, b"a"), (1, b"b"), (1, b"x"))) == b"\xb9" + pack("!I", 2)


def test_noreply_write_is_visible_to_a_later_read_on_another_connection(node: RunningNode) -> None:
    with socket.create_connection(place(node), timeout=20) as writer:
        writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # or the kernel may send a write after the read
        for number in range(50):
            writer.sendall(set_frame((0, b"k", b"first", NEVER), flags=1))
            writer.sendall(set_frame((0, b"k", b"v%d" % number, NEVER), flags=1))
            assert call(node, "get", "DB\t0\nkey\tk\n") == (200, {"value": f"v{number}"})


def test_noreply_write_is_visible_whichever_socket_is_polled_first(node: RunningNode) -> None:
    """Both requests may be pending when the node polls, and the kernel reports the sockets in any order."""
    with (
        socket.create_connection(place(node), timeout=20) as writer,
        socket.create_connection(place(node), timeout=20) as reader,
        reader.makefile("rb") as answers,
    ):
        writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # or the kernel may send a write after the read
        for number in range(300):
            writer.sendall(set_frame((0, b"k", b"%03d" % number, NEVER), flags=1))
            reader.sendall(keys_frame(b"\xba", (0, b"k")))
            assert answers.read(5 + 18 + 4)[-3:] == b"%03d" % number


def test_errors_of_the_binary_protocol_are_a_byte(node: RunningNode) -> None:
    assert talk(node, set_frame((7, b"k", b"v", NEVER)), keys_frame(b"\xba", (0, b"k"))) == b"\xbf\xba" + bytes(4)
    assert talk(node, set_frame((0, b"", b"v", NEVER))) == b"\xbf"
    assert talk(node, set_frame((0, b"k", b"v" * (2**20 + 1), NEVER))) == b"\xbf"
    # What follows a request that is too large cannot be found: the connection ends.
    assert talk(node, b"\xb8" + pack("!II", 0, 1) + pack("!HIIq", 0, 2**31, 0, 0), keys_frame(b"\xba")) == b"\xbf"
    assert talk(node, b"\xba" + pack("!II", 0, 2**32 - 1)) == b"\xbf"


def test_calls_over_http(node: RunningNode) -> None:
    assert call(node, "add", "key\tk\nvalue\tv\n") == (200, {})
    status, answer = call(node, "add", "key\tk\nvalue\tv\n")
    assert (status, "already" in answer["ERROR"]) == (450, True)
    assert call(node, "cas", "key\tk\noval\tv\nnval\tw\n") == (200, {})
    assert call(node, "cas", "key\tk\noval\tv\nnval\tw\n")[0] == 450
    assert call(node, "append", "key\tk\nvalue\t5\nxt\t100\n") == (200, {})
    status, answer = call(node, "get", "key\tk\n")
    assert (status, answer["value"]) == (200, "w5")
    assert int(answer["xt"]) > time.time()
    assert call(node, "increment", "key\tn\nnum\t5\norig\t10\n") == (200, {"num": "15"})
    assert call(node, "increment", "key\tmissing\nnum\t5\norig\ttry\n")[0] == 450
    assert call(node, "increment_double", "key\tn\nnum\t0.5\n") == (200, {"num": "15.5"})
    assert call(node, "match_prefix", "prefix\t\nmax\t1\n") == (200, {"num": "1", "_k": "0"})
    assert call(node, "seize", "key\tk\n")[1]["value"] == "w5"
    assert call(node, "remove", "key\tk\n")[0] == 450
    assert call(node, "status")[1]["count"] == "1"


def test_all_records_are_counted_and_listed_however_many(node: RunningNode) -> None:
    keys = [b"k%04d" % number for number in range(PAGE_ROWS_MAX + 5)]
    talk(node, set_frame(*((0, key, b"", NEVER) for key in keys)))
    assert call(node, "status")[1]["count"] == str(len(keys))
    assert call(node, "match_prefix", "prefix\tk\n")[1]["num"] == str(len(keys))


def test_a_cursor_belongs_to_its_connection(node: RunningNode) -> None:
    call(node, "set_bulk", "_a\t1\n_b\t2\n_c\t3\n")
    connection = http.client.HTTPConnection(*place(node), timeout=20)

    def ask(name: str, body: str = "") -> tuple[int, bytes]:
        connection.request("POST", f"/rpc/{name}", f"CUR\t7\n{body}", TSV)
        response = connection.getresponse()
        return response.status, response.read()

    assert ask("cur_jump", "key\tb\n") == (200, b"")
    assert ask("cur_get", "step\t\n") == (200, b"key\tb\nvalue\t2\n")
    assert ask("cur_seize") == (200, b"key\tc\nvalue\t3\n")
    assert ask("cur_get")[0] == 450
    assert ask("cur_jump_back")[0] == 200
    assert ask("cur_set_value", "value\tnew\n")[0] == 200
    assert ask("cur_step_back")[0] == 200
    assert ask("cur_remove")[0] == 200
    assert call(node, "cur_get", "CUR\t7\n")[0] == 450
    connection.close()
    assert call(node, "match_prefix", "prefix\t\n") == (200, {"num": "1", "_b": "0"})


@pytest.mark.parametrize(
    ("name", "body", "status", "words"),
    [
        ("nothing", "", 501, "There is no /rpc/nothing"),
        ("tune_replication", "", 501, "not support tune_replication"),
        ("get", "key\tk\nWAIT\tx\n", 501, "signals"),
        ("get", "", 400, "argument key is missing"),
        ("get", "DB\t9\nkey\tk\n", 400, "numbered from 0 to 1"),
        ("get", "DB\tcasket.kch\nkey\tk\n", 400, "whole number"),
        ("set", "key\tk\nvalue\tv\nxt\tsoon\n", 400, "whole number"),
        ("increment", "key\tk\nnum\t1e3\n", 400, "whole number"),
    ],
)
def test_bad_calls_get_an_explanation(node: RunningNode, name: str, body: str, status: int, words: str) -> None:
    found, answer = call(node, name, body)
    assert found == status
    assert words in answer["ERROR"]


def test_browser_requests_are_refused(node: RunningNode) -> None:
    """A form on any site can be sent to a port of its visitor's own machine."""
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    assert call(node, "set", "key=k&value=v", form) == (200, {})
    for name, value in [("Origin", "https://example.com"), ("Sec-Fetch-Site", "none"), ("Host", "example.com:1978")]:
        assert call(node, "clear", "DB=0", {**form, name: value})[0] == 403
    image = {"Host": "0.0.0.0:1978", "User-Agent": "Mozilla/5.0 (X11; Linux x86_64)"}
    assert call(node, "clear", "DB=0", {**form, **image})[0] == 403
    assert call(node, "get", "key=k", {**form, "User-Agent": "curl/8.5.0"}) == (200, {"value": "v"})


def test_truncated_or_unusual_http(node: RunningNode) -> None:
    assert talk(node, b"hello\r\n\r\n").startswith(b"HTTP/1.1 400 ")
    assert talk(node, b"x" * 20_000).startswith(b"HTTP/1.1 413 ")
    assert talk(node, b"POST /rpc/void HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n").startswith(b"HTTP/1.1 411 ")
    assert talk(node, b"POST /rpc/void HTTP/1.1\r\nContent-Length: 99999999999\r\n\r\n").startswith(b"HTTP/1.1 413 ")
    assert talk(node, b"GET /rpc/void HTTP/1.1\r\n\r\n", keys_frame(b"\xba")).endswith(b"\xba" + bytes(4))
    encoded = b"a\t" + b"=" * 3
    head = b"POST /rpc/echo HTTP/1.1\r\nContent-Type: text/tab-separated-values; colenc=B\r\nContent-Length: 5\r\n\r\n"
    assert talk(node, head + encoded).startswith(b"HTTP/1.1 400 ")


def test_url_encoding_is_read_as_kyoto_tycoon_reads_it(node: RunningNode) -> None:
    columns = {"Content-Type": "text/tab-separated-values; colenc=U"}
    assert call(node, "set", "key\tnew+york\nvalue\t1+%2B+1\n", columns)[0] == 200
    assert talk(node, b"GET /rpc/set?key=code&value=7%3B;xt=60 HTTP/1.1\r\n\r\n").startswith(b"HTTP/1.1 200 ")
    with KyotoTycoon(node.location) as client:
        assert client.get_bulk(["new york", "code"]) == {"new york": "1 + 1", "code": "7;"}
        assert client.ttl("code") != -1


def test_data_is_shared_with_the_python_client(node: RunningNode) -> None:
    talk(node, set_frame((0, b"text", "hä".encode(), NEVER), (0, b"number", b"5", NEVER), (0, b"raw", b"\xff", NEVER)))
    with KyotoTycoon(node.location) as client:
        assert (client.get("text"), client.get("number"), client.incr("number")) == ("hä", "5", 6)
        client.set("back", "there")
    with KyotoTycoon(node.location, serializer=KT_NONE) as client:
        assert client.get("raw") == b"\xff"
    with KyotoTycoon(node.location, serializer=KT_JSON) as client:
        client.set("json", {"a": 1})
    assert call(node, "get_bulk", "_number\t\n_back\t\n_json\t\n") == (
        200,
        {"num": "3", "_number": "6", "_back": "there", "_json": '{"a":1}'},
    )


def test_data_is_shared_with_djangos_cache(node: RunningNode) -> None:
    options = {
        "BACKEND": "django_keyspace.backend.KeyspaceCache",
        "LOCATION": node.location,
        "KEY_FUNCTION": "tests.node.kyoto.test_tycoon.plain",
    }
    with override_settings(CACHES={"default": options}):
        cache = caches["default"]
        talk(node, set_frame((0, b"text", b"hello", NEVER), (0, b"number", b"5", NEVER)))
        assert (cache.get("text"), cache.get("number")) == ("hello", 5)
        cache.set("long", "x" * 100_000)
        assert call(node, "get", "key\tlong\n")[1]["value"] == "x" * 100_000
        cache.set("list", [1, "a" * 5_000])
        answer = talk(node, keys_frame(b"\xba", (0, b"list")))
        assert pickle.loads(answer[5 + 18 + len("list") :]) == [1, "a" * 5_000]  # as a client with KT_PICKLE does
        cache.close()


def plain(key: str, prefix: str, version: int) -> str:
    return key


def test_the_importing_client_reads_everything(node: RunningNode) -> None:
    rows = [(1, b"k%03d" % number, b"v%d" % number, 1000 if number % 2 else NEVER) for number in range(250)]
    talk(node, set_frame(*rows))
    host, port = place(node)
    source = open_source(f"kyoto://{host}:{port}/1")
    found = [row for page in source.pages(None) for row in page.rows]
    source.close()
    assert [(row.key, row.value) for row in found] == [(key, value) for _, key, value, _ in rows]


def test_off_loopback_clients_need_certificates() -> None:
    with pytest.raises(ConfigurationError, match="--tls-ca"):
        NodeConfig("n1", "127.0.0.1", 0, "data", secret=b"a secret", kyoto=("0.0.0.0", 1978))


def test_too_many_clients_are_refused() -> None:
    with running_node(kyoto="127.0.0.1:0", connections_max=3) as node, contextlib.ExitStack() as stack:
        for _ in range(3):
            client = stack.enter_context(socket.create_connection(place(node), timeout=20))
            client.sendall(keys_frame(b"\xba"))
            assert client.recv(5) == b"\xba" + bytes(4)
        assert stack.enter_context(socket.create_connection(place(node), timeout=20)).recv(100) == b"\xbf"


@pytest.mark.slow
def test_a_node_with_a_secret_warns_and_ends_with_clients_connected() -> None:
    with running_node(kyoto="127.0.0.1:0", secret="a secret of sixteen letters") as node:
        assert "not protected by the secret" in node.errors()
        with socket.create_connection(place(node), timeout=20) as client:
            client.sendall(keys_frame(b"\xba"))
            assert client.recv(5) == b"\xba" + bytes(4)
            assert node.stop() == 0
            assert client.recv(1) == b""


def test_a_node_with_certificates_speaks_tls(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    with running_node(kyoto="127.0.0.1:0", **certificates.node_options()) as node:
        address = node.facts["kyoto"].removesuffix(" (TLS)")
        context = ssl.create_default_context(cafile=certificates.ca)
        connection = http.client.HTTPSConnection(address, timeout=20, context=context)
        connection.request("GET", "/rpc/echo?a=b")
        assert connection.getresponse().read() == b"a\tb\n"
        connection.close()


def test_address_can_be_set_in_the_file_and_the_settings(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('id = "n1"\ndata = "data"\nkyoto = "127.0.0.1:1978"\n', encoding="utf-8")
    config = config_from({"config": str(file)}, {"TYRANT": "localhost:1979"}, {})
    assert (config.kyoto, config.tyrant) == (("127.0.0.1", 1978), ("localhost", 1979))
