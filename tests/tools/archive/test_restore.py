"""keyspace_restore and the health check on an archive: points, gaps, damage, and the stored format."""

import os
import re
import shutil
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches

from django_keyspace.exceptions import DamagedSnapshot
from django_keyspace.operations import MODELS_BASE
from django_keyspace.operations.collections import collection_call
from django_keyspace.prometheus import StoreCollector
from django_keyspace.store import Store
from django_keyspace.store.records.record import HEADER_BYTES
from django_keyspace.tools.archive import files
from django_keyspace.tools.archive.files import Point
from django_keyspace.tools.archive.history import Archive
from django_keyspace.tools.output import progress
from tests.management.conftest import alias_at, run
from tests.tools.archive.conftest import Clock
from tests.tools.archive.helpers import (
    copy_of,
    files_in,
    following,
    lasting_rows,
    names_in,
    needs_stamps,
    opened,
    put,
    restored_rows,
    time_of,
)

pytestmark = [needs_stamps, pytest.mark.usefixtures("clock")]
SAMPLE = Path(__file__).with_name("archive-1.zip")


@pytest.fixture
def points(store: Store, archive: Path, clock: Clock) -> list[Point]:
    """Three runs with two points each, and an hour's gap before the last run. The value is the point's index."""
    points: list[Point] = []
    for pause_ms in (0, 0, 3_600_000):
        clock.wait(pause_ms)
        with following(store.path, archive) as rounds:
            for _ in range(2):
                put(store, b"value", b"%d" % len(points))
                points.append(rounds.point())
                clock.wait(1000)
    assert names_in(archive) == ["1.base", "1.log", "2.log", "3.log"]
    return points


def restored_value(archive: Path, *flags: str) -> int:
    folder = archive.parent / f"restored{len(os.listdir(archive.parent))}"
    ran = run("keyspace_restore", archive, "--data", folder, *flags)
    assert ran.error is None
    with opened(folder) as store:
        return int(lasting_rows(store)[0, b"value"][HEADER_BYTES:])


def refusal(archive: Path, *flags: str) -> str:
    ran = run("keyspace_restore", archive, "--data", archive.parent / "never", *flags)
    assert ran.error is not None and not (archive.parent / "never").exists()
    return ran.error


def suggested_until(message: str) -> list[str]:
    return ["--until", re.findall(r'--until "(.+?)"', message)[0]]


def test_until_takes_the_last_point_that_is_not_later(archive: Path, points: list[Point]) -> None:
    assert restored_value(archive) == 5
    assert restored_value(archive, "--until", time_of(points[0])) == 0
    assert restored_value(archive, "--until", time_of(points[2])) == 2
    assert restored_value(archive, "--until", time_of(points[2], -1)) == 1
    assert restored_value(archive, "--until", time_of(points[5], 9000)) == 5


def test_times_that_the_archive_lacks_are_refused_with_its_range(
    archive: Path, points: list[Point], settings: Any
) -> None:
    settings.TIME_ZONE = "UTC"
    for until, words in [
        (time_of(points[0], -1), "before the first"),
        (time_of(points[5], 60_000), "after the last"),
        ("last week", "no time of day"),
        (time_of(points[3], 60_000), "in a gap"),
    ]:
        message = refusal(archive, "--until", until)
        assert words in message and f"covers {time_of(points[0])} to {time_of(points[5])}" in message
    assert restored_value(archive, *suggested_until(message)) == 3
    periods = run("keyspace_restore", archive, "--check", "--json").json["periods"]
    assert periods == [[time_of(points[0]), time_of(points[3])], [time_of(points[4]), time_of(points[5])]]


def test_a_time_without_an_offset_is_the_sites(archive: Path, points: list[Point], settings: Any) -> None:
    def point_at(text: str) -> str:
        return run("keyspace_restore", archive, "--check", "--json", "--until", text).json["point"]

    settings.TIME_ZONE = "Etc/GMT-2"
    local_time = time_of(points[1], 2 * 3_600_000).removesuffix("+00:00")
    assert point_at(local_time) == f"{local_time}+02:00"
    # Without a zone of its own, the command uses that of the site that was backed up.
    settings.TIME_ZONE = None
    local_time = time_of(points[1], 9 * 3_600_000).removesuffix("+00:00")
    assert point_at(local_time) == f"{local_time}+09:00"


@pytest.mark.slow
def test_no_changed_byte_goes_unnoticed(archive: Path, points: list[Point]) -> None:
    for path in archive.iterdir():
        content = path.read_bytes()
        for offset in range(len(content)):
            path.write_bytes(content[:offset] + bytes([content[offset] ^ 1]) + content[offset + 1 :])
            assert Archive(str(archive)).survey().problems, (path.name, offset)
            with pytest.raises(DamagedSnapshot):
                Archive(str(archive)).find()
        path.write_bytes(content)


def test_only_the_last_file_may_be_cut(archive: Path, points: list[Point]) -> None:
    *earlier_paths, last_path = sorted(archive.iterdir())
    for path in [*earlier_paths, last_path]:
        content = path.read_bytes()
        for size_bytes in range(0, len(content), 7):
            path.write_bytes(content[:size_bytes])
            assert bool(Archive(str(archive)).survey().problems) == (path != last_path), (path.name, size_bytes)
        path.write_bytes(content)
    # The changes of the last point are there, but not its end.
    os.truncate(last_path, last_path.stat().st_size - 1)
    assert restored_value(archive) == 4


def zero_the_tail(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-20] + bytes(100))


@pytest.mark.parametrize(
    ("harm", "name", "last_good"), [(Path.unlink, "2.log", 1), (zero_the_tail, "2.log", 2), (zero_the_tail, "3.log", 4)]
)
def test_damage_names_the_last_good_point_and_the_follower_goes_on(
    store: Store, archive: Path, points: list[Point], harm: Callable[[Path], None], name: str, last_good: int
) -> None:
    harm(files_in(archive)[name])
    message = refusal(archive)
    assert restored_value(archive, *suggested_until(message)) == last_good
    assert suggested_until(run("keyspace_restore", archive, "--check").error) == suggested_until(message)
    with following(store.path, archive) as rounds:
        rounds.run()
    assert len(rounds.warnings) == 1 and restored_value(archive) == 5
    # A tail that a power cut has torn is harmless once a later log continues from before it.
    assert run("keyspace_restore", archive, "--check").code == (name != "3.log")


def test_an_unfinished_point_of_a_killed_follower_is_not_replayed(store: Store, archive: Path) -> None:
    with following(store.path, archive) as rounds:
        rounds.run()
        put(store, b"brief", b"value")
        rounds.run()
    log = max(archive.iterdir())
    os.truncate(log, log.stat().st_size - 1)
    store.write("delete", 0, b"brief")
    with following(store.path, archive) as rounds:
        rounds.run()
    assert restored_rows(archive) == {} and rounds.warnings == []


def test_a_copy_may_be_pruned_by_age_and_a_base_be_left_out(store: Store, archive: Path, clock: Clock) -> None:
    with following(store.path, archive, keep_ms=5000) as rounds:
        for number in range(9):
            put(store, b"value", b"%d" % number)
            rounds.run()
            clock.wait(1000)
    assert names_in(archive) == ["1.base", "1.log", "2.base", "2.log"]
    for name in ("1.base", "2.base", "1.log"):
        copy = copy_of(archive)
        files_in(copy)[name].unlink()
        assert restored_value(copy) == 8
        assert run("keyspace_restore", copy, "--check").code == (name == "1.log")


def test_a_new_archive_can_be_shipped_onto_the_copy_of_a_lost_one(
    store: Store, archive: Path, points: list[Point]
) -> None:
    shipped = copy_of(archive)
    shutil.rmtree(archive)
    put(store, b"value", b"6")
    with following(store.path, archive) as rounds:
        rounds.run()
    shutil.copytree(archive, shipped, dirs_exist_ok=True)
    assert run("keyspace_restore", shipped, "--check").error is None
    assert (restored_value(shipped, "--until", time_of(points[0])), restored_value(shipped)) == (0, 6)


def test_every_mode_of_a_backup(store: Store, archive: Path, tmp_path: Path, settings: Any) -> None:
    settings.CACHES = {"default": alias_at(store.path, databases=3, database=1)}
    cache = caches["default"]
    cache.set_many({"kept": 1, "deleted": 1})
    with following(store.path, archive) as rounds:
        point = rounds.session.run_round(rounds.source, files.Origin(aliases={"default": 1}, database=1))
        cache.set("kept", 2)
        rounds.session.run_round(rounds.source, files.Origin(aliases={"default": 1}, database=1))
    for flags, expected in [
        (["--alias", "default", "--keep-existing"], {"kept": 3, "deleted": 1, "new": 3}),
        (["--alias", "default"], {"kept": 1, "deleted": 1, "new": 3}),
        (["--alias", "default", "--replace"], {"kept": 1, "deleted": 1}),
        (["--all", "--replace"], {"kept": 1, "deleted": 1}),
    ]:
        cache.delete("deleted")
        cache.set_many({"kept": 3, "new": 3})
        assert "point" in run("keyspace_restore", archive, "--until", time_of(point), *flags, "--yes", "--json").json
        assert cache.get_many(["kept", "deleted", "new"]) == expected
    member = ["--data", tmp_path / "n1", "--id", "n1", "--advertise", "127.0.0.1:1"]
    assert run("keyspace_restore", archive, *member, "--json").json["cluster"]


def test_a_long_restore_shows_its_progress(archive: Path, points: list[Point], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "_LOG_INTERVAL_S", 0)
    said = run("keyspace_restore", archive, "--data", archive.parent / "new").err
    assert "Verified" in said and "100%  Replayed" in said and "Prepared" in said


def test_paths_that_are_no_archive(store: Store, tmp_path: Path) -> None:
    backup = tmp_path / "one.keyspace"
    assert run("keyspace_backup", "--location", store.path, "--to", backup).error is None
    assert "--until needs the folder" in refusal(backup, "--until", "now")
    assert "holds no archive" in refusal(tmp_path)
    for flags, words in [
        (["--to", backup, "--follow"], "is a file"),
        (["--to", store.path, "--follow"], "store's own folder"),
        (["--to", tmp_path / "new", "--follow", "--keep-days", "0"], "above 0"),
        (["--to", tmp_path / "new", "--follow", "--keep-days", "nan"], "above 0"),
        (["--to", tmp_path / "new", "--follow", "--stale"], "cannot be combined"),
        (["--to", tmp_path / "new", "--keep-days", "3"], "requires --follow"),
    ]:
        assert words in run("keyspace_backup", "--location", store.path, *flags).error
    assert not (tmp_path / "new").exists()


def test_the_health_check_and_the_metric_see_the_lag(
    store: Store, archive: Path, points: list[Point], clock: Clock
) -> None:
    pytest.importorskip("prometheus_client")

    def observe(folder: Path) -> tuple[int, float]:
        *_, family = StoreCollector([], archives=[folder]).collect()
        (sample,) = family.samples
        assert (sample.name, sample.labels) == ("keyspace_archive_lag_seconds", {"archive": str(folder)})
        ran = run("keyspace_status", "--location", store.path, "--check", "--archive", folder)
        assert str(folder) in ran.out
        return ran.code, round(sample.value, 0)

    assert observe(archive) == (0, 1)
    clock.wait(60_000)
    assert observe(archive) == (1, 61)
    assert observe(archive.parent) == observe(archive / "missing") == (1, float("inf"))


def test_a_newer_format_is_refused_by_name(store: Store, archive: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch, following(store.path, archive) as rounds:
        patch.setattr(files, "FORMAT", 2)
        rounds.run()
    assert "has format 2, and this release supports 1" in refusal(archive)
    assert "has format 2" in run("keyspace_backup", "--location", store.path, "--follow", "--to", archive).error
    assert names_in(archive) == ["1.base"]


def test_the_stored_sample_of_format_1(archive: Path) -> None:
    with zipfile.ZipFile(SAMPLE) as sample:
        sample.extractall(archive)
    (period,) = run("keyspace_restore", archive, "--check", "--json").json["periods"]
    assert restored_value(archive, "--until", period[0]) == 0
    assert run("keyspace_restore", archive, "--data", archive.parent / "new").error is None
    with opened(archive.parent / "new") as store:
        rows = lasting_rows(store)
        assert (rows[0, b"value"][HEADER_BYTES:], rows[MODELS_BASE + 1, b"object"][HEADER_BYTES:]) == (b"2", b"tea")
        assert (0, b"deleted") not in rows and store.read("status")["expiries"] == 1
        assert store.read(*collection_call(0, "sismember", (b"set", b"%0100d" % 77))) == 1
