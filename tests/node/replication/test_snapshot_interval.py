"""The interval between snapshots grows with the store. The default intervals are scaled down, and so are the stores."""

import pytest

from django_keyspace.node.settings.runtime_settings import Growing
from tests.node.replicas import OPTIONS, incr, put

MIB = 2**20
VALUE = bytes(20_000)
LEAST_BYTES = MIB // 8


def watch(cluster, calls):
    """Write, and return the number of new snapshots and the largest size of journal and snapshots together."""
    node = cluster.leader()
    before, seen, peak_bytes = set(node.runtime.status().snapshots), set(), 0
    for call in calls:
        (result,) = node.write(call)
        assert not isinstance(result, Exception)
        cluster.run(100)
        seen.update(node.runtime.status().snapshots)
        peak_bytes = max(peak_bytes, node.disk.used_bytes)
    return len(seen - before), peak_bytes


def overwrite(cluster, store_bytes, times=1):
    return watch(cluster, [put(b"k%d" % number, VALUE) for number in range(store_bytes // len(VALUE))] * times)


@pytest.fixture
def filled(make_cluster):
    def fill(store_bytes, disk_bytes=2**40, **settings):
        cluster = make_cluster(count=1, **{"snapshot_bytes": Growing(LEAST_BYTES)} | settings)
        cluster["n1"].disk.capacity_bytes = disk_bytes
        cluster.start()
        overwrite(cluster, store_bytes)
        return cluster

    return fill


@pytest.mark.parametrize("store_bytes", [MIB, 3 * MIB])
def test_overwriting_a_store_of_any_size_takes_about_two_snapshots(filled, store_bytes):
    cluster = filled(store_bytes)
    made, peak_bytes = overwrite(cluster, store_bytes, times=3)
    assert 4 <= made <= 6 and peak_bytes < 4 * OPTIONS.max_bytes
    assert len(cluster.leader().runtime.status().snapshots) == 2


@pytest.mark.parametrize(("entries", "expected"), [(Growing(20), range(1, 3)), (20, range(13, 21))])
def test_only_the_default_number_of_entries_grows(filled, entries, expected):
    made, _ = watch(filled(2 * MIB, snapshot_entries=entries), [incr()] * 400)
    assert made in expected


def test_a_restart_does_not_bring_the_next_snapshot_forward(filled):
    cluster = filled(2 * MIB)
    node = cluster.leader()
    node.runtime._keeper.make()
    overwrite(cluster, 4 * LEAST_BYTES)
    before = node.runtime.status().snapshots
    node.shut_down()
    node.start()
    watch(cluster, [incr()] * 30)
    assert node.runtime.status().snapshots == before


@pytest.mark.parametrize(("disk_share", "expected"), [(3.8, range(4, 8)), (2.8, range(8, 25)), (2.3, range(25, 90))])
def test_the_interval_takes_only_the_room_that_the_disk_has(filled, disk_share, expected):
    """The store itself is on another disk here, so a share of 3.8 stands for five times max_bytes."""
    store_bytes = OPTIONS.max_bytes * 9 // 10
    made, _ = overwrite(filled(store_bytes, int(disk_share * OPTIONS.max_bytes)), store_bytes, times=3)
    assert made in expected
