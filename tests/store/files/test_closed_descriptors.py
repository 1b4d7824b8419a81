"""A daemon closes all descriptors and their numbers are reused: the package must not write to the wrong file."""

import subprocess
import sys
from pathlib import Path

import pytest

from django_keyspace.testing import running_node

DAEMON = """
import os, sys
from pathlib import Path
from django_keyspace.store import open_store, shutdown_all
from tests.store.helpers import got, put, small_options
folder, how, end = sys.argv[1:]
store = open_store(folder, small_options(durability="interval"))
if how != "reads":
    put(store, b"before", kept=True)
    put(store, b"before", kept=True)
got(store, b"before")
store._opened().usage._make(0, 0)  # as in a store that has been used for a while
store._maintenance.stop()
os.closerange(3, int(end))
logs = []
for number in range(40):
    logs.append(open(f"{folder}.{number}", "w+b", buffering=0))
    logs[-1].write(b"a line of a log")
if how == "writes":
    put(store, b"after")
    assert got(store, b"after") == b"v"
if how != "reads":
    assert got(store, b"before") == b"v"
shutdown_all()
for number, log in enumerate(logs):
    log.write(b", and another")
    assert Path(f"{folder}.{number}").read_bytes() == b"a line of a log, and another", number
print("done", flush=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize("end", ["200", "4096"])
@pytest.mark.parametrize("how", ["writes", "ends", "reads"])
def test_a_daemon_that_closes_all_descriptors(tmp_path: Path, how: str, end: str) -> None:
    run(DAEMON, str(tmp_path / "store"), how, end)


FEW_FILES = """
import os, sys
from pathlib import Path
from django_keyspace.store import open_store, shutdown_all
from tests.store.helpers import put, small_options
folder = sys.argv[1]
for count in range(1, 10):
    store = open_store(folder, small_options())
    put(store, b"before")
    store._maintenance.stop()
    os.closerange(3, 4096)
    logs = [open(f"{folder}.{number}", "wb", buffering=0) for number in range(count)]
    put(store, b"after")
    for log in logs:
        log.write(b"a line")
        log.close()
        assert Path(log.name).read_bytes() == b"a line", count
    shutdown_all()
print("done", flush=True)
"""


@pytest.mark.slow
def test_a_daemon_that_reuses_only_some_of_the_numbers(tmp_path: Path) -> None:
    run(FEW_FILES, str(tmp_path / "store"))


TWO_STORES = """
import ctypes, os, subprocess, sys
from django_keyspace.store import open_store, shutdown_all
from tests.store.helpers import got, put, small_options
folder, fork, end = sys.argv[1:]
first, second = (open_store(f"{folder}/{name}", small_options(durability="interval")) for name in "12")
for store in (first, second):
    put(store, b"before")
    store._maintenance.stop()
if child := fork == "fork" and ctypes.PyDLL(None).fork():
    os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
os.closerange(3, int(end))
put(second, b"second")  # takes the numbers that the first store had
put(first, b"first")
# LMDB locks the byte whose offset is the process id.
IS_LOCKED = "import os, sys; file = open(sys.argv[1]); file.seek(os.getppid()); os.lockf(file.fileno(), os.F_TEST, 1)"
for store in (first, second):
    said = subprocess.run([sys.executable, "-c", IS_LOCKED, store.folder.file("lock.mdb")], capture_output=True).stderr
    assert b"PermissionError" in said or b"BlockingIOError" in said, "LMDB's lock is still held"
shutdown_all()
assert [got(first, key) for key in (b"before", b"first", b"second")] == [b"v", b"v", None]
assert [got(second, key) for key in (b"before", b"first", b"second")] == [b"v", None, b"v"]
print("done", flush=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize("end", ["200", "4096"])
@pytest.mark.parametrize("fork", ["fork", "no fork"])
def test_two_stores_do_not_get_each_others_descriptors(tmp_path: Path, fork: str, end: str) -> None:
    run(TWO_STORES, str(tmp_path), fork, end)


TWO_NODES = """
import os, sys
from django_keyspace.backend import KeyspaceCache
first, second = (KeyspaceCache(location, {}) for location in sys.argv[1:3])
first.set("name", "first")
second.set("name", "second")
os.closerange(3, 4096)
assert second.get("name") == "second"  # takes the number of the first cache's socket
log = open(sys.argv[3], "w")
assert [first.get("name"), second.get("name")] == ["first", "second"]
log.write("still open")
log.close()
print("done", flush=True)
"""


@pytest.mark.slow
def test_two_clients_do_not_get_each_others_sockets(tmp_path: Path) -> None:
    with running_node() as first, running_node() as second:
        run(TWO_NODES, first.location, second.location, str(tmp_path / "log"))


def run(program: str, *arguments: str) -> None:
    command = [sys.executable, "-c", program, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stderr
