"""A node's port for Tokyo Tyrant: raw frames, bad input, and the project's own importing client."""

import socket
from collections.abc import Iterator
from struct import pack, unpack

import pytest

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.kyoto import TokyoTyrant
from django_keyspace.node.settings.config import NodeConfig
from django_keyspace.testing import RunningNode, running_node
from django_keyspace.tools.importers.sources import open_source

INT64_MAX = 2**63 - 1


class Client:
    """Sends commands as the protocol has them, and reads answers of a known form."""

    def __init__(self, node: RunningNode) -> None:
        host, _, port = node.facts["tyrant"].rpartition(":")
        self.socket = socket.create_connection((host, int(port)), timeout=20)
        self.file = self.socket.makefile("rb")

    def send(self, number: int, *parts: bytes, layout: str = "", numbers: tuple[int, ...] = ()) -> None:
        sizes, rest = iter(map(len, parts)), iter(numbers)
        head = [next(sizes) if kind == "I" else next(rest) for kind in layout or "I" * len(parts)]
        self.socket.sendall(bytes([0xC8, number]) + pack(f"!{layout or 'I' * len(parts)}", *head) + b"".join(parts))

    def code(self, number: int, *parts: bytes, layout: str = "", numbers: tuple[int, ...] = ()) -> int:
        self.send(number, *parts, layout=layout, numbers=numbers)
        return self.file.read(1)[0]

    def number(self, kind: str = "I") -> int:
        found: int = unpack(f"!{kind}", self.file.read(8 if kind == "q" else 4))[0]
        return found

    def part(self) -> bytes:
        return self.file.read(self.number())

    def parts(self) -> list[bytes]:
        return [self.part() for _ in range(self.number())]

    def misc(self, name: bytes, *arguments: bytes) -> list[bytes] | None:
        listed = b"".join(pack("!I", len(argument)) + argument for argument in arguments)
        self.socket.sendall(b"\xc8\x90" + pack("!IiI", len(name), 0, len(arguments)) + name + listed)
        is_failed, found = self.file.read(1)[0], self.parts()
        return None if is_failed else found

    def close(self) -> None:
        self.file.close()
        self.socket.close()


@pytest.fixture(scope="module")
def serving() -> Iterator[RunningNode]:
    with running_node(tyrant="127.0.0.1:0", value_bytes_max=2**20) as node:
        yield node


@pytest.fixture
def client(serving: RunningNode) -> Iterator[Client]:
    client = Client(serving)
    assert client.code(0x72) == 0
    yield client
    client.close()


def test_records(client: Client) -> None:
    assert client.code(0x10, b"k", b"v") == 0
    assert client.code(0x11, b"k", b"w") == 1
    assert client.code(0x12, b"k", b"123") == 0
    assert client.code(0x13, b"k", b"4", layout="IIi", numbers=(3,)) == 0
    assert (client.code(0x30, b"k"), client.part()) == (0, b"234")
    assert (client.code(0x38, b"k"), client.number()) == (0, 3)
    assert (client.code(0x20, b"k"), client.code(0x20, b"k"), client.code(0x30, b"k")) == (0, 1, 1)
    client.send(0x18, b"silent", b"1")
    assert (client.code(0x30, b"silent"), client.part()) == (0, b"1")


def test_counters(client: Client) -> None:
    assert (client.code(0x60, b"n", layout="Ii", numbers=(5,)), client.number("i")) == (0, 5)
    assert (client.code(0x60, b"n", layout="Ii", numbers=(-7,)), client.number("i")) == (0, -2)
    assert client.code(0x61, b"n", layout="Iqq", numbers=(1, 5 * 10**11)) == 0
    assert (client.number("q"), client.number("q")) == (0, -5 * 10**11)
    client.code(0x10, b"text", b"x")
    assert client.code(0x60, b"text", layout="Ii", numbers=(5,)) == 1
    assert (client.code(0x61, b"text", layout="Iqq", numbers=(INT64_MAX, 0))) == 1


def test_keys_and_the_iterator(client: Client) -> None:
    assert client.misc(b"putlist", b"a1", b"x", b"a2", b"y", b"b", b"z") == []
    assert (client.code(0x58, b"a", layout="Ii", numbers=(-1,)), client.parts()) == (0, [b"a1", b"a2"])
    assert (client.code(0x58, b"", layout="Ii", numbers=(1,)), client.parts()) == (0, [b"a1"])
    assert client.code(0x51) == 1
    assert client.code(0x50) == 0
    assert [(client.code(0x51), client.part()) for _ in range(3)] == [(0, b"a1"), (0, b"a2"), (0, b"b")]
    assert client.code(0x51) == 1
    assert (client.code(0x80), client.number("q")) == (0, 3)
    assert client.code(0x88) == 0
    assert b"rnum\t3\n" in client.part()


def test_misc(client: Client) -> None:
    assert client.misc(b"putlist", b"a", b"1", b"b", b"22", b"c", b"3") == []
    assert client.misc(b"getlist", b"a", b"x", b"c") == [b"a", b"1", b"c", b"3"]
    assert client.misc(b"range", b"b") == [b"b", b"22", b"c", b"3"]
    assert client.misc(b"range", b"", b"-1", b"b") == [b"a", b"1"]
    assert client.misc(b"getpart", b"b", b"1", b"5") == [b"2"]
    assert client.misc(b"regex", b"[bc]", b"1") == [b"b", b"22"]
    assert (client.misc(b"iterinit", b"c"), client.misc(b"iternext"), client.misc(b"iternext")) == (
        [],
        [b"c", b"3"],
        None,
    )
    assert (client.misc(b"get", b"x"), client.misc(b"error")) == (None, [b"22: no record found"])
    assert (client.misc(b"putkeep", b"a", b"9"), client.misc(b"put", b"a"), client.misc(b"nonsense")) == (
        None,
        None,
        None,
    )
    assert (client.misc(b"out", b"a"), client.misc(b"outlist", b"b", b"x"), client.misc(b"getlist", b"a", b"b")) == (
        [],
        [],
        [],
    )


def test_bad_input(client: Client, serving: RunningNode) -> None:
    assert client.code(0x10, b"", b"v") == 1
    assert client.code(0x10, b"k", b"v" * (2**20 + 1)) == 1
    assert client.code(0x73, b"/tmp/copy") == 1
    assert client.code(0x80) == 0  # all of that was read to its end
    for data in (b"\xc8\x99", b"GET / HTTP/1.1\r\n\r\n", b"\xc8\x30\xff\xff\xff\xff", b"\xc8\x31\xff\xff\xff\xff"):
        other = Client(serving)
        other.socket.sendall(data)
        assert other.file.read() == b"\1"
        other.close()


def test_data_is_shared_with_other_clients(client: Client, serving: RunningNode) -> None:
    assert client.misc(b"putlist", b"text", "hä".encode(), b"number", b"5") == []
    with TokyoTyrant(serving.location) as other:
        assert (other.get("text"), other.incr("number")) == ("hä", 6)
    assert client.misc(b"get", b"number") == [b"6"]


def test_the_importing_client_reads_everything(client: Client, serving: RunningNode) -> None:
    pairs = {b"k%03d" % number: b"v%d" % number for number in range(250)}
    assert client.misc(b"putlist", *(part for pair in pairs.items() for part in pair)) == []
    source = open_source(f"tokyo://{serving.facts['tyrant']}")
    assert {row.key: row.value for page in source.pages(None) for row in page.rows} == pairs
    source.close()


def test_off_loopback_clients_need_certificates() -> None:
    with pytest.raises(ConfigurationError, match="--tyrant"):
        NodeConfig("n1", "127.0.0.1", 0, "data", secret=b"a secret", tyrant=("0.0.0.0", 1978))
