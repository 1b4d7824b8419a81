"""The client and what only a real etcd can do: members that die or hang, TLS, and users."""

import asyncio
import logging
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from django_keyspace.node.etcd.connecting import connect
from django_keyspace.node.etcd.interfaces import Compare, Done, Etcd, EtcdError, EtcdUnknown, Events, Put, Read
from django_keyspace.node.process import free_ports
from django_keyspace.node.settings.etcd_options import EtcdOptions
from tests.node.etcd.conftest import Heard, ask
from tests.node.etcd.servers import RealEtcd, needs_etcd
from tests.support.certificates import Certificates
from tests.support.waiting import until

pytestmark = needs_etcd

Connect = Callable[..., Etcd]


@pytest.fixture
async def client_of() -> AsyncIterator[Connect]:
    """``client_of(address, user="root", ...)`` returns a client."""
    clients = []

    def make(address: str, **options: Any) -> Etcd:
        clients.append(connect(address, EtcdOptions(**options), asyncio.get_running_loop()))
        return clients[-1]

    yield make
    for client in clients:
        client.close()


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealEtcd]:
    """Three members."""
    servers = RealEtcd(tmp_path_factory.mktemp("three"), members=3)
    yield servers
    servers.stop()


async def put(client: Etcd, key: bytes, value: bytes = b"v") -> Done | EtcdError:
    answer: Done | EtcdError = await ask(client.transact, [], [Put(key, value)], [])
    return answer


def keep_watching(client: Etcd, key: bytes, revision: int, heard: Heard) -> None:
    """Watch a key, and start another watch whenever the connection is lost."""
    connection = client.connection

    def told(news: Events | EtcdError) -> None:
        heard(news)
        if isinstance(news, EtcdUnknown) and client.connection != connection:
            keep_watching(client, key, heard.changed[-1].mod_revision + 1 if heard.changed else revision, heard)

    client.watch(key, b"", revision, told)


async def add(client: Etcd, count: int) -> int:
    """Write the next number under `n` exactly once, as a log does: with a condition, and again if the outcome is unknown."""
    before, after = b"%d" % (count - 1), b"%d" % count
    while True:
        done = await ask(client.transact, [Compare(b"n", value=before)], [Put(b"n", after)], [Read(b"n")])
        if isinstance(done, EtcdUnknown):
            continue
        assert isinstance(done, Done), done
        assert done.succeeded or done.found[0][0].value == after
        return count


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "pause"])
@pytest.mark.exhaustive
async def test_etcd_members_that_die_or_hang(three: RealEtcd, client_of: Connect, fault: str) -> None:
    """Each member fails in turn, including the leader. Writes and watches continue without loss or duplicates."""
    client = client_of(three.address())
    first = await ask(client.transact, [], [Put(b"n", b"-1")], [])
    heard, count = Heard(), 0
    keep_watching(client, b"n", first.revision + 1, heard)
    for number in (three.leader(), 0, 1, 2):
        getattr(three, fault)(number)
        for _ in range(20):
            count = await add(client, count) + 1
        last = b"%d" % (count - 1)
        await heard.until(lambda last=last: heard.changed and heard.changed[-1].value == last)
        three.resume(number) if fault == "pause" else three.start(number)
        three.wait_until_healthy(number)
    assert [one.value for one in heard.changed] == [b"%d" % number for number in range(count)]


@pytest.mark.slow
@pytest.mark.exhaustive
async def test_without_a_majority(three: RealEtcd, client_of: Connect) -> None:
    client = client_of(three.address(0), timeout_ms=1_500)
    heard = Heard()
    first = await put(client, b"k")
    assert isinstance(first, Done)
    keep_watching(client, b"k", first.revision + 1, heard)
    three.kill(1)
    three.kill(2)
    unknown = await put(client, b"k", b"w")
    while "no leader" not in str(unknown):  # until the last one has noticed
        unknown = await put(client, b"k", b"w")
        assert isinstance(unknown, EtcdUnknown)
    assert isinstance(await ask(client.transact, [], [Read(b"k")], []), EtcdUnknown)
    three.start(1)
    three.wait_until_healthy(0, 1)
    assert isinstance(await put(client, b"k", b"last"), Done)
    await heard.until(lambda: heard.changed and heard.changed[-1].value == b"last")
    three.start(2)
    three.wait_until_healthy()


async def test_unreachable_address(one_server: RealEtcd, client_of: Connect, caplog: pytest.LogCaptureFixture) -> None:
    (port,) = free_ports(1)
    nowhere = client_of(f"etcd://127.0.0.1:{port}/x", timeout_ms=300)
    with caplog.at_level(logging.INFO):
        error = await put(nowhere, b"k")
    assert isinstance(error, EtcdUnknown) and f"127.0.0.1:{port}: connection refused" in str(error)
    assert [record.getMessage() for record in caplog.records if record.name == "django_keyspace.node"] == [
        f"No member of etcd can be used. 127.0.0.1:{port}: connection refused"
    ]
    one_is_enough = client_of(one_server.address(0).replace("//", f"//127.0.0.1:{port},"))
    assert isinstance(await put(one_is_enough, b"k"), Done)


def test_the_connection_prints_nothing(tmp_path: Path) -> None:
    """Its lines about connections would come without date or level, and after each attempt."""
    (port,) = free_ports(1)
    code = f"""
import asyncio, logging
from django_keyspace.node.etcd.connecting import connect
from django_keyspace.node.settings.etcd_options import EtcdOptions
logging.basicConfig(level=logging.DEBUG, format="%(name)s")
async def main():
    client = connect("etcd://127.0.0.1:{port}/x", EtcdOptions(timeout_ms=300), asyncio.get_running_loop())
    answer = asyncio.get_running_loop().create_future()
    client.grant(5, answer.set_result)
    print(type(await answer).__name__)
    client.close()
asyncio.run(main())"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.stdout == "EtcdUnknown\n"
    assert set(done.stderr.split("\n")) <= {"django_keyspace.node", "asyncio", ""}


async def test_tls(tmp_path: Path, client_of: Connect) -> None:
    certificates = Certificates(tmp_path)
    (tmp_path / "data").mkdir()
    flags = ("--client-cert-auth", "--trusted-ca-file", certificates.ca)
    servers = RealEtcd(tmp_path / "data", certificates=certificates, flags=flags)
    own = certificates.issue("client", "client")
    strange = certificates.issue("strange", "client", certificates.strangers)
    good = {"ca": certificates.ca, "cert": own[0], "key": own[1]}
    try:
        client = client_of(servers.address(), **good)
        assert isinstance(await put(client, b"k"), Done)
        assert await until(lambda: client.quota_bytes) == 2 << 30
        for change, why in (
            ({"ca": certificates.strangers_ca}, "certificate is not accepted"),
            ({"ca": None}, "certificate is not accepted"),
            ({"cert": None, "key": None}, "requires a client certificate"),
            ({"cert": strange[0], "key": strange[1]}, "requires a client certificate"),
        ):
            error = await put(client_of(servers.address(), **{**good, **change}), b"k")
            assert isinstance(error, EtcdError) and not isinstance(error, EtcdUnknown)
            assert f"127.0.0.1:{servers.ports[0]}" in str(error) and why in str(error)
        other_name = servers.address().replace("127.0.0.1", "localhost")
        assert "another host" in str(await put(client_of(other_name, **good), b"k"))
        plain = servers.address().replace("etcds", "etcd")
        assert "Use etcds://" in str(await put(client_of(plain, timeout_ms=500), b"k"))
    finally:
        servers.stop()


async def test_tls_client_with_a_plaintext_etcd(one_server: RealEtcd, client_of: Connect, tmp_path: Path) -> None:
    address = one_server.address().replace("etcd:", "etcds:")
    client = client_of(address, ca=Certificates(tmp_path).ca, timeout_ms=1_000)
    while "Connection reset" in str(error := await put(client, b"k")):
        pass  # some connections that etcd closes look like this
    assert isinstance(error, EtcdError) and "etcd:// if not" in str(error)


@pytest.mark.slow
async def test_users(tmp_path: Path, client_of: Connect) -> None:
    servers = RealEtcd(tmp_path)
    root = ("--user", "root:secret")
    try:
        before = client_of(servers.address(), user="shop", password="hunter2")
        assert isinstance(await put(before, b"shop/k"), Done), "etcd has no users yet, and takes everybody"
        for command in (
            "user add root:secret", "user grant-role root root", "user add shop:hunter2", "role add shop",
            "role grant-permission shop readwrite shop/ shop0", "user grant-role shop shop", "auth enable",
        ):  # fmt: skip
            servers.control(*command.split())
        heard = Heard()
        before.watch(b"shop/", b"shop0", 0, heard)
        assert isinstance(await put(before, b"shop/k"), Done), "a client that is connected gets a token, too"
        client = client_of(servers.address(), user="shop", password="hunter2")
        for _ in range(2):
            lease = await ask(client.grant, 5)
            assert await ask(client.keep_alive, lease) == 5
            assert isinstance(await ask(client.transact, [], [Put(b"shop/l", b"", lease)], [Read(b"shop/k")]), Done)
            assert await ask(client.revoke, lease) is None
            # This ends all tokens of the user.
            servers.control(*root, "user", "passwd", "shop", "--interactive=false", given="hunter2")
            new = Heard()
            client.watch(b"shop/", b"shop0", 1, new)
            await new.until(lambda new=new: new.changed)
        assert "does not let this user" in str(await put(client, b"other"))
        assert "does not let this user" in str(await _watch_error(client, b"other"))
        for options, why in (
            ({}, "requires authentication"),
            ({"user": "shop", "password": "wrong"}, "does not accept the user"),
        ):
            error = await put(client_of(servers.address(), **options), b"shop/k")
            assert isinstance(error, EtcdError) and not isinstance(error, EtcdUnknown)
            assert why in str(error) and "wrong" not in str(error)
        await heard.until(lambda: heard.changed)
    finally:
        servers.stop()


async def test_the_password_is_read_at_each_login(
    tmp_path: Path, client_of: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    servers = RealEtcd(tmp_path)

    def set_password(password: str) -> None:
        """This also ends the user's tokens, so the next request logs in."""
        servers.control("user", "passwd", "shop", "--interactive=false", given=password)

    try:
        file = Path(servers.enable_auth()["etcd_password_file"])
        client = client_of(servers.address(), user="shop", password="hunter2", password_file=str(file))
        assert isinstance(await put(client, b"keyspace/k"), Done)
        file.write_text("# changed today\nautumn\n")
        for password in ("hunter2", "autumn"):  # a node may have to log in before etcd knows the new password
            set_password(password)
            assert isinstance(await put(client, b"keyspace/k"), Done)
        for spoil, why in ((lambda: file.write_text(""), "is empty"), (file.unlink, "cannot be read")):
            spoil()
            set_password("autumn")
            assert isinstance(await put(client, b"keyspace/k"), Done)
            assert (
                f"Keeping the previous password for etcd: The file with the password for etcd {file} {why}"
                in caplog.text
            )
        set_password("winter")
        assert "does not accept the user" in str(await put(client, b"keyspace/k"))
        file.write_text("winter")
        assert isinstance(await put(client, b"keyspace/k"), Done)
        assert "autumn" not in caplog.text
    finally:
        servers.stop()


def test_a_password_from_a_pipe_is_not_read_again(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    options = EtcdOptions(user="shop", password="hunter2", password_file=str(tmp_path / "pipe"))
    assert options.current_password() == "hunter2"


async def _watch_error(client: Etcd, key: bytes) -> EtcdError:
    heard = Heard()
    client.watch(key, b"", 0, heard)
    return await heard.error()


async def test_server_that_is_not_etcd(client_of: Connect) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        await writer.drain()
        writer.close()

    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    for serve, why in ((answer, "speaks another protocol"), (say_nothing, "no answer in time")):
        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        client = client_of(f"etcd://127.0.0.1:{server.sockets[0].getsockname()[1]}/x", timeout_ms=1_500)
        assert why in str(await put(client, b"k"))
        client.close()
        server.close()


@pytest.mark.slow
async def test_the_quota_is_read_again_after_a_restart(tmp_path: Path, client_of: Connect) -> None:
    servers = RealEtcd(tmp_path, flags=(f"--quota-backend-bytes={8 << 30}",))
    try:
        client = client_of(servers.address())
        await put(client, b"k")
        assert await until(lambda: client.quota_bytes) == 8 << 30
        servers.kill(0)
        servers._flags = ("--quota-backend-bytes=-1",)
        servers.start(0)
        await until(lambda: client.connection)
        servers.wait_until_healthy()
        await put(client, b"k")
        await until(lambda: client.quota_bytes is None)
    finally:
        servers.stop()


@pytest.mark.slow
async def test_the_used_size_counts_other_users(three: RealEtcd, client_of: Connect) -> None:
    client, other = client_of(three.address()), client_of(three.address())
    await put(client, b"k")
    limit_bytes = await until(lambda: client.used_bytes) + 500_000
    await ask(other.transact, [], [Put(b"large", bytes(1_000_000))], [])
    await until(lambda: client.used_bytes > limit_bytes)


@pytest.mark.slow
@pytest.mark.parametrize(("reported", "stated", "known"), [(None, None, None), (None, 4, 4), (8, 4, 8)])
async def test_an_unreported_quota_needs_the_flag(
    three: RealEtcd,
    client_of: Connect,
    caplog: pytest.LogCaptureFixture,
    reported: int | None,
    stated: int | None,
    known: int | None,
) -> None:
    read = mock.AsyncMock(return_value=reported)
    with mock.patch.multiple("django_keyspace.node.etcd.rpc.members", read_quota=read, QUOTA_RETRY_S=0.01):
        client = client_of(three.address(), quota_bytes=stated)
        await put(client, b"k")
        await until(lambda: read.await_count >= (1 if reported else 3))
    assert client.quota_bytes == known
    assert caplog.text.count("--etcd-quota-bytes") == (known is None)


@pytest.mark.slow
async def test_large_writes_bring_the_next_probe_forward(three: RealEtcd, client_of: Connect) -> None:
    with mock.patch.multiple("django_keyspace.node.etcd.rpc.members", PROBE_S=3_600, PROBE_SHARE=1e-5):
        client = client_of(three.address())
        await put(client, b"k")
        before_bytes = await until(lambda: client.quota_bytes and client.used_bytes)
        for _ in range(200):
            await ask(client.transact, [], [Put(b"large", bytes(50_000))], [])
            if client.used_bytes > before_bytes:
                break
            await asyncio.sleep(0.01)
        assert client.used_bytes > before_bytes
