"""The two kinds of etcd that the same tests run on, and a way to await what answers by callbacks."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from random import Random
from typing import Any, Protocol

import pytest

from django_keyspace.node.etcd.connecting import connect
from django_keyspace.node.etcd.interfaces import Etcd, EtcdError, Events, KeyValue
from django_keyspace.node.io.scheduler import LoopScheduler
from tests.node.etcd.fake import FakeEtcd
from tests.node.etcd.fleet import Fleet
from tests.node.etcd.servers import RealEtcd

WAIT_S = 30


class Heard:
    """Records the calls of a watch or another callback."""

    def __init__(self) -> None:
        self.news: list[Any] = []
        self._more = asyncio.Event()

    def __call__(self, news: Any) -> None:
        self.news.append(news)
        self._more.set()

    @property
    def changed(self) -> list[KeyValue]:
        """All changes so far."""
        return [one for news in self.news if isinstance(news, Events) for one in news.changed]

    async def until(self, holds: Callable[[], object]) -> None:
        """Return when something holds."""
        async with asyncio.timeout(WAIT_S):
            while not holds():
                self._more.clear()
                await self._more.wait()

    async def error(self) -> EtcdError:
        """Return the error that it ends with."""
        await self.until(lambda: self.news and isinstance(self.news[-1], EtcdError))
        found: EtcdError = self.news[-1]
        return found


async def ask(method: Callable[..., None], *arguments: Any) -> Any:
    """Call a method that answers by a callback, and return the answer."""
    heard = Heard()
    method(*arguments, heard)
    assert heard.news == [], "the answer came before the method had returned"
    await heard.until(lambda: heard.news)
    (answer,) = heard.news
    return answer


class Kind(Protocol):
    """An etcd, fake or real."""

    def connect(self) -> Etcd:
        """Another client."""

    def make_room(self) -> None:
        """Defragment and disarm it."""


class Fake:
    """A fake one, in real time."""

    def __init__(self, quota_bytes: int) -> None:
        self._scheduler = LoopScheduler(asyncio.get_running_loop())
        self.etcd = FakeEtcd(self._scheduler, Random(1), quota_bytes=quota_bytes)

    def connect(self) -> Etcd:
        return self.etcd.connect(self._scheduler)

    def make_room(self) -> None:
        self.etcd.model.defragment()


class Real:
    """A real one."""

    def __init__(self, servers: RealEtcd) -> None:
        self.servers = servers

    def connect(self) -> Etcd:
        return connect(self.servers.address(), self.servers.options, asyncio.get_running_loop())

    def make_room(self) -> None:
        self.servers.control("defrag")
        self.servers.control("alarm", "disarm")


@pytest.fixture(scope="session")
def one_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealEtcd]:
    """A member that tests share: each uses keys of its own."""
    if shutil.which("etcd") is None:
        pytest.skip("etcd is not installed (Debian: etcd-server)")
    servers = RealEtcd(tmp_path_factory.mktemp("etcd"))
    yield servers
    servers.stop()


@pytest.fixture
def small_server(tmp_path: Path) -> Iterator[RealEtcd]:
    """A member with little room."""
    if shutil.which("etcd") is None:
        pytest.skip("etcd is not installed (Debian: etcd-server)")
    servers = RealEtcd(tmp_path, flags=("--quota-backend-bytes", str(SMALL_BYTES)))
    yield servers
    servers.stop()


SMALL_BYTES = 4 * 2**20


@pytest.fixture(params=["fake", "real"])
async def kind(request: pytest.FixtureRequest) -> Kind:
    """Either kind."""
    return Fake(2**31) if request.param == "fake" else Real(request.getfixturevalue("one_server"))


@pytest.fixture(params=["fake", "real"])
async def small(request: pytest.FixtureRequest) -> Kind:
    """Either kind, with little room."""
    return Fake(SMALL_BYTES) if request.param == "fake" else Real(request.getfixturevalue("small_server"))


@pytest.fixture
async def client(kind: Kind) -> AsyncIterator[Etcd]:
    """A client of either kind."""
    client = kind.connect()
    yield client
    client.close()


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Callable[..., Fleet]]:
    """Makes fleets."""
    made: list[Fleet] = []

    def make_one(**options: int) -> Fleet:
        folder = tmp_path / str(len(made))
        folder.mkdir()
        made.append(Fleet(folder, **options))
        return made[-1]

    yield make_one
    for fleet in made:
        fleet.close()


@pytest.fixture
def fleet(make: Callable[..., Fleet]) -> Fleet:
    """Three nodes that run."""
    fleet = make()
    fleet.start()
    return fleet
