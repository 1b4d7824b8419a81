"""The process id that is known without a system call."""

import mmap
import os
import subprocess
import sys

import pytest

from django_keyspace._platform import wiped_on_fork
from django_keyspace._platform.process_id import make_process_id, process_id

FORKS = """
import ctypes, os
from django_keyspace._platform.process_id import process_id

def is_known():
    return [process_id() == os.getpid() for _ in range(2)]

def answer_of_child(fork, work):
    reading, writing = os.pipe()
    pid = fork()
    if not pid:
        os.write(writing, repr(work()).encode())
        os._exit(0)
    os.waitpid(pid, 0)
    os.close(writing)
    with open(reading) as pipe:
        return pipe.read()

c_fork = ctypes.PyDLL(None).fork
print(is_known(), answer_of_child(os.fork, is_known), answer_of_child(c_fork, is_known),
      answer_of_child(c_fork, lambda: answer_of_child(c_fork, is_known)), is_known(), sep="\\n")
"""


def test_children_know_their_own_id_however_they_were_forked() -> None:
    done = subprocess.run([sys.executable, "-c", FORKS], capture_output=True, text=True, timeout=100)
    answers = [line.strip("'") for line in done.stdout.splitlines()]
    assert answers == ["[True, True]"] * 5, done.stderr


class Page(mmap.mmap):
    """A memory mapping that accepts only some ``madvise`` options."""

    taken: frozenset[int] = frozenset()

    def madvise(self, option: int, *_: int) -> None:
        if option not in self.taken:
            raise OSError("Invalid argument")


@pytest.mark.parametrize("taken", [frozenset[int](), frozenset({18, -1})], ids=["too old", "an emulator"])
def test_falls_back_to_getpid_without_wipe_on_fork(monkeypatch: pytest.MonkeyPatch, taken: frozenset[int]) -> None:
    monkeypatch.setattr(Page, "taken", taken)
    monkeypatch.setattr(mmap, "mmap", Page)
    kept = wiped_on_fork()
    assert kept is None
    assert make_process_id(kept) is os.getpid
    assert process_id() == os.getpid()
