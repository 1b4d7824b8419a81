"""Runs the rounds of a follower one at a time, and compares what is restored with what the store held."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from django_keyspace._platform.features import HAS_PAGE_STAMPS
from django_keyspace.node.process import node_environment
from django_keyspace.store import Store, forget_store
from django_keyspace.store.records.record import FLAGS_AT, Flag
from django_keyspace.store.records.store_mark import MARK_KEY
from django_keyspace.store.tables import pages
from django_keyspace.tools.archive.files import Origin, Point
from django_keyspace.tools.archive.history import Archive
from django_keyspace.tools.archive.restoring import backup_of
from django_keyspace.tools.archive.session import Session
from django_keyspace.tools.archive.sources import change_source
from django_keyspace.tools.archive.times import format_time
from django_keyspace.tools.targets import open_folder, target_from
from django_keyspace.tools.transfer.restore import unpacked

WEEK_MS = 7 * 86_400_000
needs_stamps = pytest.mark.skipif(not HAS_PAGE_STAMPS, reason="Windows has no follower")


def ignore(*_: object) -> None:
    """Stands for a callback."""


def put(store: Any, key: bytes, value: bytes, database: int = 0, flags: int = 0, expire: Any = None) -> None:
    store.write("set", database, key, (1, flags, value), expire, "always")


def lasting_rows(store: Store) -> dict[tuple[object, bytes], bytes]:
    """Return what an archive must bring back, read with plain cursors."""

    def read(txn: Any, environment: Any) -> dict[tuple[object, bytes], bytes]:
        rows: dict[tuple[object, bytes], bytes] = {
            ("overlay", key): row for key, row in txn.cursor(environment.overlay)
        }
        addresses = set()
        for number, handle in environment.databases.items():
            for key, record in txn.cursor(handle):
                # A restore adds a mark to a store that has none.
                if not record[FLAGS_AT] & Flag.EVICTABLE and key != MARK_KEY:
                    rows[number, key] = record
                    if record[FLAGS_AT] & Flag.PAGED:
                        addresses.add(pages.address_of(number, pages.id_of(record)))
        for key, row in txn.cursor(environment.pages):
            if key >= pages.OWNERS and key[6:16] in addresses:
                rows["pages", key] = row
        return rows

    return store.read_transaction("compare", read)


@contextmanager
def restored(folder: Path, point: Point | None = None) -> Iterator[Store]:
    """Yield a store with a point of an archive, by default the last."""
    archive = Archive(str(folder))
    position, _ = archive.find(point.time_ms if point else None)
    assert position is not None and (point is None or position.point == point)
    with backup_of(archive, position, ignore, ignore) as path, unpacked(path, ignore) as store:
        yield store


def restored_rows(folder: Path, point: Point | None = None) -> dict[tuple[object, bytes], bytes]:
    with restored(folder, point) as store:
        return lasting_rows(store)


@contextmanager
def opened(folder: Path) -> Iterator[Store]:
    store = open_folder(str(folder))
    try:
        yield store
    finally:
        forget_store(store)


class Rounds:
    """One run of a follower, whose rounds the test calls."""

    def __init__(self, location: object, folder: Path, keep_ms: int = WEEK_MS) -> None:
        self.warnings: list[str] = []
        self.session = Session(str(folder), keep_ms, self.warnings.append)
        self.source = change_source(target_from({"location": str(location)}), None)

    def run(self) -> Point | None:
        point = self.session.run_round(self.source, Origin(time_zone="Asia/Tokyo"))
        self.session.work_on_base(float("inf"))
        return point

    def point(self) -> Point:
        point = self.run()
        assert point is not None
        return point

    def close(self) -> None:
        self.session.close()
        self.source.close()


def following(location: object, folder: Path, keep_ms: int = WEEK_MS) -> closing[Rounds]:
    folder.mkdir(exist_ok=True)
    return closing(Rounds(location, folder, keep_ms))


def files_in(folder: Path) -> dict[str, Path]:
    """Return the files of an archive, under names whose numbers are counted from 1."""
    paths = sorted(folder.glob("[!.]*"))
    stems = sorted({path.stem for path in paths})
    return {f"{stems.index(path.stem) + 1}{path.suffix}": path for path in paths}


def names_in(folder: Path) -> list[str]:
    return list(files_in(folder))


def size_of(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.glob("[!.]*"))


def copy_of(folder: Path, name: str = "copy") -> Path:
    shutil.rmtree(folder.parent / name, ignore_errors=True)
    return shutil.copytree(folder, folder.parent / name)


def time_of(point: Point, later_ms: int = 0) -> str:
    return format_time(point.time_ms + later_ms, None)


_QUICK_FOLLOWER = """
import sys
from django_keyspace.management.__main__ import main
from django_keyspace.tools.archive import follower, sources
follower.ROUND_S = 0.1
{}
main(["keyspace_backup", "--follow", *sys.argv[1:]])
"""


def start_follower(location: object, folder: Path, *flags: str, prelude: str = "") -> subprocess.Popen[bytes]:
    """Start the command with quick rounds. Its output goes to ``follower.log`` beside the archive."""
    command = [sys.executable, "-c", _QUICK_FOLLOWER.format(prelude), "--location", str(location), "--to", str(folder)]
    environment = node_environment()
    environment.pop("DJANGO_SETTINGS_MODULE", None)
    with (folder.parent / "follower.log").open("ab") as log:
        return subprocess.Popen([*command, *flags], stdout=log, stderr=log, env=environment)


def last_point(folder: Path) -> Point | None:
    return Archive(str(folder)).latest().point if any(folder.glob("*.base")) else None
