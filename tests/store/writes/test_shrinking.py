"""A store that is opened with a lower ``max_bytes`` shrinks in small steps."""

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from django_keyspace.exceptions import NoSpace
from django_keyspace.store import Store
from django_keyspace.store.stores.replicated import ReplicatedStore
from tests.store.helpers import MIB, small_options, val
from tests.store.logged import options, set_call, write
from tests.store.strategies import START_MS

LIMIT = MIB
RECORDS = 8_000


class Site:
    """Writes to a folder, or to a member's store as its leader would."""

    def __init__(self, path: Path, is_member: bool) -> None:
        self.path, self.is_member, self.random = str(path), is_member, Random(1)
        self.open(64 * MIB)

    def open(self, max_bytes: int) -> None:
        if self.is_member:
            self.store = ReplicatedStore(self.path, options(max_bytes=max_bytes), boot="boot-1")
        else:
            self.store = Store(self.path, small_options(max_bytes=max_bytes))

    def restart(self) -> None:
        self.store.shutdown()
        self.open(LIMIT)

    def add(self, count: int, size_bytes: int = 300, *, kept: bool = False) -> None:
        pairs = [(self.random.randbytes(16), val(bytes(size_bytes), kept=kept)) for _ in range(count)]
        call = ("set_many", 0, pairs, None)
        if not self.is_member:
            self.store.write(*call)
            return
        addresses, refusal, _ = self.store.plan([call], START_MS, self.random)
        if refusal is not None:
            raise refusal
        write(self.store, ("evict", addresses), call)

    def status(self, name: str) -> int:
        return self.store.read("status")[name]


@pytest.fixture(params=["folder", "member"])
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path / "store", request.param == "member")
    yield site
    site.store.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize(("count", "size_bytes"), [(1, 100), (100, 1), (20, 2_100), (1, 80_000)])
def test_each_write_evicts_a_part_of_the_excess(site: Site, count: int, size_bytes: int) -> None:
    site.add(RECORDS)
    site.restart()
    first_bytes = site.status("used_bytes")
    assert first_bytes > 3 * LIMIT
    for _ in range(120):
        records = site.status("records")
        site.add(count, size_bytes)
        assert records - site.status("records") < RECORDS // 5
        assert site.status("used_bytes") <= first_bytes + LIMIT // 16
    assert site.status("used_bytes") < LIMIT * 1.15


def test_processes_that_write_only_once_shrink_the_store(site: Site) -> None:
    site.add(RECORDS)
    first_bytes = site.status("used_bytes")
    for _ in range(10):
        site.restart()
        site.add(5, 2_100)
    assert site.status("used_bytes") < first_bytes


def test_too_much_durable_data_refuses_writes(site: Site) -> None:
    site.add(RECORDS, kept=True)
    site.restart()
    with pytest.raises(NoSpace, match="No evictable records"):
        site.add(1)


@pytest.mark.parametrize("site", ["member"], indirect=True)
def test_a_small_disk_does_not_wait_for_later_writes(site: Site) -> None:
    site.add(RECORDS)
    site.restart()
    site.store.limit_to(LIMIT * 3 // 4)
    addresses, _, _ = site.store.plan([set_call(b"new")], START_MS, site.random)
    assert len(addresses) > RECORDS // 2


@pytest.mark.slow
@pytest.mark.parametrize("site", ["folder"], indirect=True)
def test_the_file_is_copied_only_once(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.add(400, 60_000)
    site.restart()
    for _ in range(250):
        site.add(1, 60_000)
    assert caplog.text.count("replaced by a smaller one") <= 1
    assert site.status("used_bytes") < LIMIT * 1.15
