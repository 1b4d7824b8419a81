"""Interleaved rounds, and the servers of a run."""

import sys
from pathlib import Path
from typing import Any

import pytest

from benchmarks import report, rounds
from benchmarks.measures import Measure, NotMeasured, Subject
from benchmarks.servers import ServerFailed, Workspace


class Scripted:
    """A scripted workload that records the order of its calls."""

    def __init__(self, failing_at: dict[str, int]) -> None:
        self.failing_at = failing_at
        self.asked: list[str] = []
        self.closed = False

    def prepare(self, subject: Subject) -> None:
        if self.failing_at.get(subject.name) == 0:
            raise ConnectionError("nobody listens")

    def batch(self, subject: Subject) -> list[float]:
        self.asked.append(subject.name)
        if subject.name == "slow":
            raise NotMeasured("loading would take a week")
        if self.asked.count(subject.name) == self.failing_at.get(subject.name):
            raise TimeoutError("too slow")
        return [1.0]

    def close(self) -> None:
        self.closed = True


def test_rounds_are_interleaved_and_rotate_their_order() -> None:
    work = Scripted({})
    rounds.run(work, [Subject(name, name, None) for name in "abc"], 3, lambda _line: None)
    assert "".join(work.asked) == "abc" + "bca" + "cab"
    assert work.closed


def test_one_failing_backend_does_not_end_the_run() -> None:
    lines: list[str] = []
    work = Scripted({"a": 0, "b": 2})
    rows = rounds.run(work, [Subject(name, name, None) for name in "abc"], 3, lines.append)
    assert rows["a"].rounds == [None, None, None]
    assert rows["a"].error == "ConnectionError: nobody listens"
    assert rows["b"].rounds == [[1.0], None, None]
    assert rows["c"].rounds == [[1.0]] * 3
    assert len(lines) == 2


def test_a_backend_that_would_take_too_long_is_left_out_and_is_no_error() -> None:
    rows = rounds.run(Scripted({}), [Subject(name, name, None) for name in ("a", "slow")], 2, lambda _line: None)
    found: dict[str, Any] = {"references": [], "measures": {}}
    report.add_measure(found, Measure("set", "sets", "operations"), rows, {})
    assert found["measures"]["set"]["results"]["slow"] == {"skipped": "loading would take a week"}
    assert found["measures"]["set"]["results"]["a"]["median"] == 1.0


def test_a_server_that_ends_at_once_is_reported_with_its_output(tmp_path: Path) -> None:
    program = "import sys; sys.exit('the port is cursed')"
    with Workspace(tmp_path) as workspace, pytest.raises(ServerFailed, match="the port is cursed"):
        workspace.start_server("cursed", lambda _port: [sys.executable, "-c", program])


def test_a_server_is_ended_with_its_workspace(tmp_path: Path) -> None:
    with Workspace(tmp_path) as workspace:
        server = workspace.start_server(
            "files", lambda port: [sys.executable, "-m", "http.server", "--bind", "127.0.0.1", str(port)]
        )
        assert server.process.poll() is None
    assert server.process.poll() is not None
    assert list(tmp_path.iterdir()) == []
