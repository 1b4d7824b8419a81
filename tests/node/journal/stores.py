"""Small stores and their snapshots."""

from random import Random

from django_keyspace.node.state.snapshot_files import Snapshot, SnapshotStore
from tests.node.journal.helpers import MEMBERS


def snapshot(place: int, term: int = 1) -> Snapshot:
    return Snapshot(place, term, MEMBERS, log_ms=1_700_000_000_000 + place, cluster="c1")


def content(place: int, size: int = 700_000) -> bytes:
    return Random(place).randbytes(size)


def build(snapshots: SnapshotStore, place: int, size: int = 700_000) -> Snapshot:
    made = snapshot(place)
    data = content(place, size)
    snapshots.build(made, [data[at : at + 100_000] for at in range(0, len(data), 100_000)])
    return made


def read(snapshots: SnapshotStore, which: Snapshot) -> bytes:
    with snapshots.reader(which) as reader:
        assert reader.snapshot == which
        return b"".join(reader)
