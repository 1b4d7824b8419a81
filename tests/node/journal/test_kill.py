"""A real process on a real disk is killed while writing, and loses nothing that it acknowledged."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from django_keyspace.node.io.disk import HostDisk
from django_keyspace.node.journal import Journal
from tests.node.journal.helpers import log_of
from tests.node.journal.victim import data_of

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.stress
def test_rule_1_and_16_a_killed_process_loses_nothing_that_it_acknowledged(tmp_path: Path) -> None:
    for lines in (3, 40, 150, 1, 80):
        with subprocess.Popen(
            [sys.executable, "-m", "tests.node.journal.victim", str(tmp_path)],
            cwd=ROOT,
            stdout=subprocess.PIPE,
            text=True,
        ) as process:
            try:
                printed = [process.stdout.readline() for _ in range(lines)]
            finally:
                process.send_signal(signal.SIGKILL)
            printed += process.stdout  # communicate() would skip what readline() has buffered
        assert all(printed), "the process ended by itself"
        last, term, commit = map(int, [line for line in printed if line.endswith("\n")][-1].split())
        journal = Journal.open(HostDisk(str(tmp_path)))
        journal.require_reaches(commit)
        state = journal.hard_state()
        assert journal.last_index() >= last
        assert (state.term, state.vote) >= (term, "n1")
        assert state.commit >= commit
        log = log_of(journal)
        assert [e.data for e in log] == [data_of(e.index) for e in log]
        assert not journal.closed_well
        journal.abandon()
    assert journal.first_index() > 100, "it was compacted on the way"
