"""The platform layer is the only code that depends on the system, and it behaves alike on all of them."""

import ast
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from django_keyspace import _platform
from django_keyspace._platform import LOCK_EXCLUSIVE, LOCK_SHARED, UNLOCK, flock, pread, pwrite
from django_keyspace._utils.volumes import UNLIMITED_BYTES

LAYER = Path(_platform.__file__).parent
PACKAGE = LAYER.parent
NOT_PORTABLE = re.compile(
    r"""sys\.platform | platform\.(system|libc_ver) | time\.(clock_gettime|CLOCK_)\w* | \w+\.st_blocks
    | os\.(name|uname|sysconf|p(read|write)v?|f(data)?sync|f?statvfs|lockf|posix_\w+|sched_\w+|O_(CLOEXEC|NOFOLLOW|BINARY)
        |SEEK_(DATA|HOLE)|fork|register_at_fork|killpg|setsid|gete?[ug]id|[fl]?chown|fchmod)
    | (fcntl|grp|msvcrt|pwd|resource|termios|winreg|_winapi)\.\w+
    | /(proc|sys)/\w.*""",
    re.VERBOSE,
)


def unportable_names(source: str) -> set[str]:
    names = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            names.add(f"{node.value.id}.{node.attr}")
        elif isinstance(node, ast.ImportFrom):
            names |= {f"{node.module}.{alias.name}" for alias in node.names}
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node.value.startswith("/"):
            names.add(node.value)
    return set(filter(NOT_PORTABLE.fullmatch, names))


def test_the_rule_finds_calls_imports_and_paths() -> None:
    source = "from os import pread, read\nos.fsync(sys.platform, os.stat)\nopen('/proc/self/fd')"
    assert unportable_names(source) == {"os.pread", "os.fsync", "sys.platform", "/proc/self/fd"}


@pytest.mark.slow
def test_no_other_module_depends_on_the_system() -> None:
    lua_worker = PACKAGE / "scripting" / "worker.py"  # a program of its own, which cannot import the layer
    paths = [path for path in PACKAGE.rglob("*.py") if path.parent != LAYER and path != lua_worker]
    found = {path.name: names for path in paths if (names := unportable_names(path.read_text(encoding="utf-8")))}
    assert len(paths) > 100 and found == {}


def defined_in(*modules: str) -> set[str]:
    nodes = [node for name in modules for node in ast.parse((LAYER / f"{name}.py").read_bytes()).body]
    names = {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.ClassDef)}
    names |= {node.target.id for node in nodes if isinstance(node, ast.AnnAssign)}
    return {name for name in names if not name.startswith("_")}


def test_every_system_has_the_same_names() -> None:
    assert defined_in("posix", "linux") == defined_in("posix", "macos") == defined_in("windows")


@pytest.fixture
def path(tmp_path: Path) -> str:
    return str(tmp_path / "filé")


Open = Callable[..., int]


@pytest.fixture
def opened(path: str) -> Iterator[Open]:
    descriptors = []

    def open_again(flags: int = os.O_RDWR | os.O_CREAT) -> int:
        descriptors.append(_platform.open_file(path, flags))
        return descriptors[-1]

    yield open_again
    for descriptor in descriptors:
        os.close(descriptor)


def test_files_are_binary_and_have_offsets(opened: Open, path: str) -> None:
    file = opened()
    assert os.write(file, b"\n\x1a\r\n") == 4 and os.read(opened(), 9) == b"\n\x1a\r\n"
    assert pwrite(file, b"\0end\n", 6) == 5
    assert (pread(file, 100, 3), pread(file, 100, 11), pread(file, 1, 2**33)) == (b"\n\0\0\0end\n", b"", b"")
    _platform.sync_data(file)
    assert list(_platform.data_ranges(file)) == [(0, 11)] and not os.get_inheritable(file)


def test_the_flags_of_opening(opened: Open, path: str) -> None:
    with pytest.raises(FileNotFoundError):
        opened(os.O_RDONLY)
    one, other = (opened(os.O_WRONLY | os.O_APPEND | os.O_CREAT) for _ in range(2))
    for file, data in ((one, b"a"), (other, b"b"), (one, b"c")):
        os.write(file, data)
    assert _platform.read_file(path) == b"abc"
    with pytest.raises(FileExistsError):
        opened(os.O_RDWR | os.O_CREAT | os.O_EXCL)
    assert os.fstat(opened(os.O_WRONLY | os.O_CREAT | os.O_TRUNC)).st_size == 0


def test_an_open_file_can_be_renamed(opened: Open, path: str) -> None:
    file = opened()
    _platform.replace_file(path, f"{path}.renamed")
    pwrite(file, b"later", 0)
    assert _platform.read_file(f"{path}.renamed") == b"later"


def test_a_lock_can_be_repeated_and_leaves_the_content_readable(opened: Open, path: str) -> None:
    one, other = opened(), opened()
    pwrite(one, b"content", 0)
    flock(one, LOCK_EXCLUSIVE)
    flock(one, LOCK_EXCLUSIVE)
    flock(other, UNLOCK)
    for operation in (LOCK_EXCLUSIVE, LOCK_SHARED):
        with pytest.raises(BlockingIOError):
            flock(other, operation)
    assert pread(other, 7, 0) == b"content"
    flock(one, UNLOCK)
    flock(other, LOCK_SHARED)
    flock(one, LOCK_SHARED)
    with pytest.raises(BlockingIOError):
        flock(opened(), LOCK_EXCLUSIVE)


@pytest.mark.slow
@pytest.mark.skipif(_platform.IS_WINDOWS, reason="Windows has no statvfs")
@pytest.mark.parametrize(("blocks", "free_bytes"), [(0, UNLIMITED_BYTES), (1_000, 0)], ids=["no size", "full"])
def test_a_file_system_without_a_size_is_not_full(
    monkeypatch: pytest.MonkeyPatch, blocks: int, free_bytes: int
) -> None:
    figures = SimpleNamespace(f_frsize=4096, f_blocks=blocks, f_bavail=0)
    monkeypatch.setattr(os, "statvfs", lambda path: figures)
    assert _platform.free_disk_bytes(".") == free_bytes


def test_processes_agree_on_the_boot_and_its_clock() -> None:
    code = "from django_keyspace._platform import *; print(read_boot_id(), boot_ns())"
    before_ns = _platform.boot_ns()
    boot, boot_ns = subprocess.check_output([sys.executable, "-c", code], cwd=PACKAGE.parent, text=True).split()
    assert boot == _platform.read_boot_id() and before_ns < int(boot_ns) < _platform.boot_ns()
    assert abs(_platform.real_time_ns() - time.time_ns()) < 60 * 10**9
