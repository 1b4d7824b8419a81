"""The real disk and clocks, and their simulated counterparts."""

import errno
import os
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest

from django_keyspace.exceptions import DiskFailed, NoSpace
from django_keyspace.node.io import disk as disk_module
from django_keyspace.node.io.clock import CORRECTION, HostClock, LogClock
from django_keyspace.node.io.disk import HostDisk, read_file, replace_file
from django_keyspace.node.journal.journal import FILL_BYTES
from django_keyspace.store import clock as store_clock
from django_keyspace.store.files import pacing
from tests.node.journal.helpers import append, log_of, open_journal
from tests.sim.clock import SimClock
from tests.sim.disk import KINDS, Faults, SimDisk


@pytest.fixture
def disk(tmp_path: Path) -> HostDisk:
    return HostDisk(str(tmp_path))


@pytest.mark.parametrize("kind", ["real", "simulated"])
def test_files_and_folders(kind: str, tmp_path: Path) -> None:
    disk: Any = HostDisk(str(tmp_path)) if kind == "real" else SimDisk(Random(1))
    disk.make_folder("a")
    disk.make_folder("a")
    assert disk.list("a") == disk.list("missing") == []
    file = disk.create("a/x", 100)
    assert (file.size, file.read_at(0, 200)) == (100, bytes(100))
    file.write_at(95, b"0123456789")
    file.sync()
    assert (file.size, file.read_at(93, 5), file.read_at(200, 5)) == (105, b"\0\x00012", b"")
    file.close()
    file.close()
    with pytest.raises(DiskFailed, match="a/x"):
        disk.create("a/x")
    disk.rename("a/x", "a/y")
    disk.sync_folder("a")
    disk.sync_folder()
    assert disk.list("a") == ["y"] and disk.list() == ["a"]
    assert disk.exists("a/y") and not disk.exists("a/x")
    replace_file(disk, "a/y", b"new")
    assert read_file(disk, "a/y") == b"new"
    disk.make_folder("a/b")
    disk.create("a/b/c").close()
    disk.remove("a/missing")
    disk.remove("a")
    assert disk.list() == []
    assert disk.free_bytes() > 0
    for call in (lambda: disk.open("a/x"), lambda: disk.rename("a", "b"), lambda: disk.sync_folder("a")):
        with pytest.raises(DiskFailed):
            call()


@pytest.mark.parametrize(("data_bytes", "fills"), [(4_000, 2), (200_000, 0)])
def test_only_small_batches_fill_the_space_ahead(
    disk: HostDisk, monkeypatch: pytest.MonkeyPatch, data_bytes: int, fills: int
) -> None:
    with closing(open_journal(disk, segment_bytes=4 * FILL_BYTES)) as journal:
        monkeypatch.setattr(pacing, "sync_data", syncs := Mock())
        monkeypatch.setattr(pacing, "pwrite", writes := Mock(wraps=pacing.pwrite))
        count = 3 * FILL_BYTES // 2 // data_bytes
        for index in range(1, count + 1):
            append(journal, index, 1, data=b"x" * data_bytes)
        assert syncs.call_count == count
        assert [call.args[1] for call in writes.call_args_list if call.args[1][:32] == bytes(32)] == [
            bytes(FILL_BYTES)
        ] * fills
    with closing(open_journal(disk)) as journal:
        assert [entry.data for entry in log_of(journal)] == [b"x" * data_bytes] * count


def failing(code: int) -> Any:
    def fail(*_: Any) -> Any:
        raise OSError(code, os.strerror(code))

    return fail


@pytest.mark.parametrize(
    ("code", "error"),
    [(errno.EIO, DiskFailed), (errno.ENOSPC, NoSpace), (errno.EDQUOT, NoSpace), (errno.EROFS, DiskFailed)],
)
def test_os_errors_are_translated(
    disk: HostDisk, code: int, error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    file = disk.create("x")
    with monkeypatch.context() as patch:
        for name in ("pwrite", "pread", "sync_data", "sync_folder", "preallocate"):
            patch.setattr(pacing if name in ("pwrite", "sync_data") else disk_module, name, failing(code))
        for name in ("fstat", "listdir"):
            patch.setattr(os, name, failing(code))
        calls = (
            lambda: file.write_at(0, b"x"),
            lambda: file.read_at(0, 1),
            file.sync,
            lambda: file.size,
            disk.sync_folder,
            lambda: disk.create("y", 100),
            disk.list,
        )
        for call in calls:
            with pytest.raises(error, match=os.strerror(code) if error is DiskFailed else "the disk is full"):
                call()
    assert disk.list() == ["x"], "what could not be made is not there"


def test_short_writes_and_reads_are_resumed(disk: HostDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    pwrite, pread = os.pwrite, os.pread
    monkeypatch.setattr(pacing, "pwrite", lambda descriptor, data, offset: pwrite(descriptor, data[:3], offset))
    monkeypatch.setattr(disk_module, "pread", lambda descriptor, size, offset: pread(descriptor, min(size, 4), offset))
    file = disk.create("x")
    file.write_at(1, b"0123456789")
    assert file.read_at(0, 50) == b"\x000123456789"
    assert file.read_at(3, 5) == b"23456"


@pytest.mark.parametrize("code", [errno.EINVAL, errno.EOPNOTSUPP, None])
def test_preallocation_falls_back_to_writing_zeros(
    disk: HostDisk, code: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    if code is None:
        monkeypatch.setattr(disk_module, "preallocate", lambda descriptor, size_bytes: False)
    else:
        monkeypatch.setattr(os, "posix_fallocate", failing(code), raising=False)
    file = disk.create("x", 2 * len(disk_module._ZEROS) + 5)
    assert file.size == 2 * len(disk_module._ZEROS) + 5


def test_host_clock_matches_the_store_clock() -> None:
    clock = HostClock()
    assert store_clock.boot_ms() <= clock.monotonic_ms() <= store_clock.boot_ms()
    assert abs(clock.wall_ms() - store_clock.wall_ms()) < 60_000


class Hands:
    """A clock that is set by hand."""

    def __init__(self) -> None:
        self.wall, self.monotonic = 1_000_000, 50_000

    def wall_ms(self) -> int:
        return self.wall

    def monotonic_ms(self) -> int:
        return self.monotonic

    def pass_ms(self, milliseconds: int) -> None:
        self.wall += milliseconds
        self.monotonic += milliseconds


def test_rule_30_log_clock_is_monotonic_and_slews_to_the_wall_clock() -> None:
    hands = Hands()
    clock = LogClock(hands)
    clock.lead()
    assert clock.now_ms() == clock.last_ms == 1_000_000
    hands.pass_ms(5_000)
    assert clock.now_ms() == 1_005_000
    for hour_ms in (-3_600_000, 3_600_000):
        hands.wall += hour_ms
        before, wall_ms = clock.now_ms(), hands.wall
        for _ in range(6_000):
            hands.pass_ms(10)
            clock.now_ms()
        wanted = before + 60_000 + (60_000 // CORRECTION) * (1 if wall_ms > before else -1 if wall_ms < before else 0)
        assert abs(clock.now_ms() - wanted) <= 10


def test_rule_30_clock_that_is_ahead_causes_no_sudden_expiry() -> None:
    hands = Hands()
    clock = LogClock(hands)
    clock.lead()
    hands.wall += 365 * 86_400_000
    assert clock.now_ms() == 1_000_000
    hands.pass_ms(20_000)
    assert clock.now_ms() == 1_000_000 + 20_000 + 20_000 // CORRECTION


def test_log_clock_catches_up_with_the_wall_clock_after_a_full_outage() -> None:
    hands = Hands()
    clock = LogClock(hands, 1_000_000 - 60_000)
    assert clock.now_ms() == 940_000
    clock.lead()
    assert clock.now_ms() == hands.wall
    clock = LogClock(hands, 1_000_000 + 60_000)
    clock.lead()
    assert clock.now_ms() == 1_060_000


def test_restarted_node_adopts_the_cluster_time() -> None:
    hands = Hands()
    clock = LogClock(hands, 900_000)
    clock.hear_leader(950_000)
    clock.lead()
    assert clock.now_ms() == 950_000, "whatever its own wall clock says"
    new = LogClock(hands)
    assert new.now_ms() == hands.wall and new.last_ms == 0
    new.hear_leader(950_000)
    assert new.now_ms() == 950_000


def test_new_leader_continues_from_the_latest_known_time() -> None:
    hands = Hands()
    clock = LogClock(hands, 900_000)
    clock.observe(1_200_000)
    clock.observe(1_100_000)
    assert clock.now_ms() == 1_200_000
    hands.pass_ms(1_000)
    assert clock.now_ms() == 1_200_999, "drawn back by one part in a thousand"


def test_simulated_clocks_drift_and_jump() -> None:
    now_us = 0
    clock = SimClock(Random(3), lambda: now_us, drift_max=0.1, wall_offset_ms=500)
    other = SimClock(Random(3), lambda: now_us, drift_max=0.1, wall_offset_ms=500)
    assert clock.monotonic_ms() == other.monotonic_ms(), "the same source, the same time"
    began_ms, wall_ms = clock.monotonic_ms(), clock.wall_ms()
    clock.drift()
    now_us = 10_000_000
    passed_ms = clock.monotonic_ms() - began_ms
    assert passed_ms != 10_000 and abs(passed_ms - 10_000) <= 1_001
    clock.jump(-3_000)
    assert clock.wall_ms() == wall_ms + 7_000
    assert clock.counts == {"drift": 1, "wall_jump": 1}


def test_simulated_disk_injects_every_fault_deterministically() -> None:
    def story(seed: int) -> tuple[Any, ...]:
        faults = Faults(eio_read=0.05, eio_write=0.05, eio_sync=0.05, enospc=0.05, slow=0.1)
        disk = SimDisk(Random(seed), faults)
        seen: list[Any] = []
        for step in range(300):
            try:
                file = disk.open("f") if disk.exists("f") else disk.create("f", 4096)
                file.write_at(step * 50 % 3000, b"%d" % step * 300)
                file.read_at(0, 10)
                if step % 3:
                    file.sync()
                if step % 7:
                    disk.sync_folder()
            except (DiskFailed, NoSpace) as error:
                seen.append(str(error))
            if step % 20 == 19:
                disk.crash()
                with disk.untroubled():
                    seen.append(read_file(disk, "f") if disk.exists("f") else None)
                    if disk.exists("f"):
                        disk.flip_bit("f")
        return seen, disk.delay_us, dict(disk.counts), disk.operations

    assert story(1) == story(1)
    assert story(1) != story(2)
    assert {kind for kind, count in story(1)[2].items() if count} | {"lost_name"} == set(KINDS)


def test_rule_30_observing_an_earlier_time_does_not_rewind_the_clock() -> None:
    hands = Hands()
    clock = LogClock(hands, 1_200_000)
    hands.pass_ms(1_000)
    clock.observe(1_200_500)
    assert clock.now_ms() == 1_200_999


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_files_created_by_root_belong_to_the_folder_owner(tmp_path: Path) -> None:
    os.chown(tmp_path, 65534, 65534)
    disk = HostDisk(str(tmp_path))
    disk.make_folder("journal")
    disk.create("journal/1", 100).close()
    replace_file(disk, "journal/2", b"x")
    assert {(tmp_path / name).stat().st_uid for name in ("journal", "journal/1", "journal/2")} == {65534}
