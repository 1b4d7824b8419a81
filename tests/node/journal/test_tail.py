"""The format of the tail file and of the mark."""

from contextlib import closing
from pathlib import Path

import pytest

from django_keyspace.node.io.disk import HostDisk
from django_keyspace.node.journal import Journal
from django_keyspace.node.journal.tail import Tail, entries_after
from django_keyspace.node.raft import COMMANDS, NOOP, Entry, Membership, SnapshotMeta
from django_keyspace.node.state.identity import read_identity
from django_keyspace.node.state.mark import Mark

SEED = 7
ENTRIES = [Entry(8, 3, COMMANDS, b"\x05first"), Entry(9, 3, NOOP, b"")]
RECORDS = bytes.fromhex(
    "e0e3dbc7060000000800000000000000030000000000000001056669727374cbfbd870000000000900000000000000030000000000000000"
)
"""Those entries, as the first release with tails writes them."""
TAIL_BYTES = 256
STORED_FILES = {
    "tail": RECORDS.ljust(TAIL_BYTES, b"\0"),
    "mark.json": b'{"boot_id": "this boot", "seed": 7}\n',
    "node.json": b'{"format": 3, "node": "n1", "incarnation": "00000001", "cluster": "c1", '
    b'"members": [[], [], [], []], "initialised": true}\n',
}


def test_entries_are_written_in_the_stored_format(tmp_path: Path) -> None:
    with closing(Tail(HostDisk(str(tmp_path)).create("tail", TAIL_BYTES), TAIL_BYTES, SEED)) as tail:
        assert tail.append(ENTRIES, synced_index=7)
    assert (tmp_path / "tail").read_bytes() == STORED_FILES["tail"]


@pytest.mark.parametrize(
    ("changed_files", "taken_back"),
    [({}, ENTRIES), ({"mark.json": b'{"boot_id": "another", "seed": 7}'}, []), ({"mark.json": b"\xff{"}, [])],
    ids=["this boot", "another boot", "damaged mark"],
)
def test_a_stored_folder_is_recovered(tmp_path: Path, changed_files: dict[str, bytes], taken_back: list[Entry]) -> None:
    for name, content in (STORED_FILES | changed_files).items():
        (tmp_path / name).write_bytes(content)
    disk = HostDisk(str(tmp_path))
    with closing(Journal.open(disk, bootstrap=SnapshotMeta(7, 3, Membership()), segment_bytes=8192)) as journal:
        mark = Mark(disk, journal, "this boot")
        mark.close()
        assert [journal.entries(index, index, 0)[0] for index in range(8, journal.last_index() + 1)] == taken_back
    assert mark.is_sure is bool(taken_back)
    assert disk.exists("mark.json") is read_identity(disk).may_be_marked is not mark.is_sure


def test_a_record_that_is_cut_short_ends_the_tail() -> None:
    first_bytes = RECORDS.index(b"first") + len(b"first")
    for size_bytes in range(len(RECORDS)):
        content = RECORDS[:size_bytes].ljust(TAIL_BYTES, b"\xaa")
        assert entries_after(content, SEED, 7, 3) == ENTRIES[: size_bytes >= first_bytes]


@pytest.mark.parametrize(
    ("seed", "last_index", "last_term"), [(SEED + 1, 7, 3), (SEED, 6, 3), (SEED, 7, 2), (SEED, 9, 3)]
)
def test_records_that_do_not_continue_the_log_are_ignored(seed: int, last_index: int, last_term: int) -> None:
    assert entries_after(STORED_FILES["tail"], seed, last_index, last_term) == []
