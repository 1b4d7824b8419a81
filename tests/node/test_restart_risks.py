"""A node warns if its next start could not write its data folder, or would not find its scripts."""

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from django_keyspace.node.restart_risks import RestartRisks
from django_keyspace.scripting import read_sources
from django_keyspace.testing import running_node
from tests.management.conftest import run
from tests.management.test_monitoring import page

NOBODY = 65534
FOLDERS = ("store-1", "journal", "snapshots")
FILES = (
    *("node.lock", "node.json", "place.json", "generation.json"),
    *("store-1/data.mdb", "store-1/lock.mdb", "store-1/keyspace.lock", "store-1/keyspace.json"),
    *("journal/0000000001.segment", "snapshots/1-1.snapshot"),
)


@contextlib.contextmanager
def without_privileges() -> Iterator[None]:
    user = os.geteuid()
    if user == 0:  # permissions do not stop root
        os.seteuid(NOBODY)
    try:
        yield
    finally:
        os.seteuid(user)


@pytest.mark.parametrize("mode", [0o500, 0])
@pytest.mark.parametrize("name", [".", *FOLDERS, *FILES])
def test_a_part_of_the_data_folder_that_cannot_be_written(name: str, mode: int) -> None:
    # Only root may enter the parents of tmp_path.
    with without_privileges(), tempfile.TemporaryDirectory(dir="/tmp") as path:
        folder = Path(path)
        for one in FOLDERS:
            (folder / one).mkdir()
        for one in FILES:
            (folder / one).touch()
        (folder / "lost+found").mkdir(mode=0)
        risks = RestartRisks(folder, lambda: str(folder / "store-1"), (), ())
        assert risks.warnings() == []
        (folder / name).chmod(mode)
        (warning,) = risks.warnings()
        assert f"cannot write to {folder / name}," in warning


def risks_with(data: Path, *scripts: Path | str) -> RestartRisks:
    paths = [str(script) for script in scripts]
    return RestartRisks(data, lambda: str(data), paths, read_sources(paths))


def test_a_script_that_is_deleted_from_a_folder(tmp_path: Path) -> None:
    for name in ("edited", "renamed", "deleted"):
        (tmp_path / f"{name}.lua").write_text(f"function {name}() end")
    risks = risks_with(tmp_path, tmp_path)
    (tmp_path / "edited.lua").write_text("function edited() return 1 end")
    (tmp_path / "renamed.lua").rename(tmp_path / "other.lua")
    assert risks.warnings() == []
    (tmp_path / "deleted.lua").unlink()
    (warning,) = risks.warnings()
    assert "deleted.lua was deleted" in warning


def test_a_script_from_a_pipe_is_not_read_again(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    assert RestartRisks(tmp_path, lambda: str(tmp_path), [str(tmp_path / "pipe")], [("pipe", "")]).warnings() == []


def test_a_relative_script_may_be_in_the_next_release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    release = tmp_path / "release"
    release.mkdir()
    monkeypatch.chdir(release)
    Path("shop.lua").touch()
    risks = risks_with(tmp_path, "shop.lua")
    Path("shop.lua").unlink()
    assert risks.warnings()
    release.rmdir()
    assert risks.warnings() == []


@pytest.mark.slow
@pytest.mark.node
def test_a_deleted_script_fails_the_strict_check_but_is_no_credential(tmp_path: Path) -> None:
    pytest.importorskip("lupa")
    script = tmp_path / "shop.lua"
    script.write_text("function hello() return 'hello' end")
    with running_node(scripts=str(script), http="127.0.0.1:0") as node:
        check = ("keyspace_status", "--location", node.location, "--timeout=20000", "--strict")
        assert run(*check).code == 0
        script.unlink()
        ran = run(*check)
        assert ran.code == 1 and f"A restart would fail. The script {script} cannot be read" in ran.out
        assert "keyspace_credential_warnings 0" in page(node).splitlines()
