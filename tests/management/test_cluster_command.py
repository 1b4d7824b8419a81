"""``keyspace_cluster``: which nodes, where, how they are shown, and that it starts and ends them."""

import io
import json
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError, OutputWrapper

from django_keyspace.exceptions import ConfigurationError
from django_keyspace.management.commands import keyspace_cluster
from django_keyspace.management.live_table import LiveTable
from django_keyspace.management.local_cluster import LocalCluster, LocalNode, make_plan
from tests.management.conftest import run
from tests.management.fakes import FakeCluster, alone, answers_of, status

ROOT = Path(__file__).resolve().parents[2]


# --- Plans ------------------------------------------------------------------------------------------------------------


def test_a_new_plan(tmp_path: Path) -> None:
    plan = make_plan(tmp_path / "new", None, None)
    assert plan.addresses == {"n1": "127.0.0.1:7080", "n2": "127.0.0.1:7081", "n3": "127.0.0.1:7082"}
    assert not (tmp_path / "new").exists()
    assert list(make_plan(tmp_path, 5, 9000).addresses.values())[-1] == "127.0.0.1:9004"
    free = make_plan(tmp_path, 3, 0).addresses
    assert len({address.rpartition(":")[2] for address in free.values()} - {"0"}) == 3


def test_existing_data_keeps_its_plan(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_keyspace.management.local_cluster.LocalNode.start", lambda node: None)
    plan = make_plan(tmp_path, 3, 9000)
    LocalCluster(plan).start()
    for nodes, port in ((None, None), (3, None), (None, 9000), (None, 0)):
        assert make_plan(tmp_path, nodes, port).addresses == plan.addresses
    for nodes, port in ((5, None), (None, 9001)):
        with pytest.raises(ConfigurationError, match="holds a cluster of 3 nodes from port 9000 on"):
            make_plan(tmp_path, nodes, port)


@pytest.mark.parametrize("text", ["", "[]", '{"format": 1}', '{"format": 2, "nodes": {}}', '{"format": 1, "nodes": 3}'])
def test_invalid_plan(tmp_path: Path, text: str) -> None:
    (tmp_path / "cluster.json").write_text(text)
    with pytest.raises(ConfigurationError, match="not touched"):
        make_plan(tmp_path, None, None)
    assert (tmp_path / "cluster.json").read_text() == text


@pytest.mark.parametrize(("nodes", "port"), [(0, None), (10, None), (-1, None), (3, 65_534)])
def test_invalid_numbers(tmp_path: Path, nodes: int, port: int | None) -> None:
    with pytest.raises(ConfigurationError):
        make_plan(tmp_path, nodes, port)


# --- Display ----------------------------------------------------------------------------------------------------------


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def show(stream: io.StringIO, *looks: tuple[float, Any]) -> str:
    picture = LiveTable(OutputWrapper(stream), "the title")
    for now_s, answers in looks:
        picture.show(answers, {"n1": "1001", "n2": "1002", "n3": "exit -9"}, now_s)
    return stream.getvalue()


def busy(reads: int, writes: int, **facts: Any) -> Any:
    return answers_of(status("n1", "leader", requests={"reads": reads, "writes": writes}, **facts), status("n2"), "n3")


def test_a_log_gets_a_line_when_something_changes() -> None:
    looks = [(10, busy(0, 0)), (11, busy(500, 100)), (12, busy(900, 200, term=4)), (50, busy(900, 200, term=4))]
    lines = show(io.StringIO(), *looks).splitlines()
    assert len(lines) == 3
    assert lines[0].startswith("n1 leader, term 3, applied 100, - reads/s, - writes/s, pid 1001; n2 follower,")
    assert lines[1].startswith("n1 leader, term 4, applied 100, 400 reads/s, 100 writes/s,") and "n3 down" in lines[1]


def test_a_log_shows_process_ids_and_exit_codes() -> None:
    nodes = show(io.StringIO(), (10, busy(0, 0))).strip().split("; ")
    assert [node.rpartition(", ")[2] for node in nodes] == ["pid 1001", "pid 1002", "exit -9"]


def test_rates_reset_when_a_node_restarts() -> None:
    lines = show(io.StringIO(), (10, busy(900, 900)), (11, busy(5, 5, process=99, term=4))).splitlines()
    assert lines[1].startswith("n1 leader, term 4, applied 100, - reads/s, - writes/s")


def test_terminal_is_redrawn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "100")
    out = show(Terminal(), (10, busy(0, 0)), (11, busy(500, 100)))
    first, second = out.split("\x1b[6A\x1b[J")
    assert [line.split()[:2] for line in first.splitlines()] == [
        ["the", "title"],
        [],
        ["node", "role"],
        ["n1", "leader"],
        ["n2", "follower"],
        ["n3", "down"],
    ]
    assert "500" in second and "exit -9" in second


@pytest.mark.parametrize(("columns", "lines"), [(80, 24), (40, 24), (80, 5)])
def test_a_redraw_erases_every_row_that_it_drew(columns: int, lines: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setenv("LINES", str(lines))
    answers = answers_of(status("n1", leader=None), "n2", "n3")
    first, _, second = show(Terminal(), (10, answers), (11, answers)).partition("\x1b[")
    rows = first.splitlines()
    assert max(map(len, rows)) <= columns and len(rows) < lines
    assert second.startswith(f"{len(rows)}A")


def test_terminal_shows_why_there_is_no_leader() -> None:
    out = show(Terminal(), (10, answers_of(status("n1", leader=None), "n2", "n3")))
    assert "! 1 of 3 voters answer, and a majority is 2." in out


def test_standalone_node_is_displayed() -> None:
    assert show(io.StringIO(), (10, answers_of(alone()))).startswith("n1 alone, term -, applied -")


# --- Real nodes -------------------------------------------------------------------------------------------------------


def command(data: Path, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "django_keyspace.management", "keyspace_cluster", "--data", str(data), *arguments]


@pytest.mark.slow
@pytest.mark.node
@pytest.mark.exhaustive
def test_three_nodes_start_find_their_data_again_and_end_with_the_command(tmp_path: Path) -> None:
    environment = {"PYTHONPATH": str(ROOT), "PATH": ""}
    data = tmp_path / "cluster"
    done = subprocess.run(
        command(data, "--nodes", "3", "--port", "0", "--once"),
        env=environment,
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("Cluster ") and "3 voters" in done.stdout and "leads in term" in done.stdout
    cluster = done.stdout.split()[1]
    with subprocess.Popen(
        command(data, "--json"), env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            facts = json.loads(process.stdout.readline())
            out = io.StringIO()
            call_command(
                "keyspace_status",
                "--location",
                facts["location"].rpartition("/")[0],
                "--json",
                "--timeout=20000",
                stdout=out,
            )
            state = json.loads(out.getvalue())
            assert f"{state['cluster']}:" == cluster
            assert {node["name"]: node["status"]["process"] for node in state["nodes"]} == {
                name: node["process"] for name, node in facts["nodes"].items()
            }
        finally:
            process.send_signal(signal.SIGINT)
            try:
                _, errors = process.communicate(timeout=60)
            except subprocess.TimeoutExpired:
                process.terminate()
                raise
        assert process.returncode == 0, errors
    logs = [(data / f"n{number}.log").read_text() for number in (1, 2, 3)]
    assert all(log.rstrip().endswith("the store is synced and closed") for log in logs)


def test_a_taken_port_suggests_stopping_the_node(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        _, port = taken.getsockname()
        ran = run("keyspace_cluster", "--data", tmp_path, "--nodes", 1, "--port", port)
    assert "If a node is running there, stop it" in str(ran.error)


@pytest.mark.slow
@pytest.mark.node
def test_it_says_where_the_printed_settings_go(tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    settings.CACHES = {"default": {"BACKEND": "django_keyspace.backend.KeyspaceCache", "LOCATION": tmp_path / "cache"}}
    monkeypatch.setattr(LiveTable, "show", Mock(side_effect=KeyboardInterrupt))
    ran = run("keyspace_cluster", "--data", tmp_path / "cluster", "--nodes", 1, "--port", 0, on_terminal=True)
    assert "at the end of your settings" in ran.err
    assert ran.out.startswith('CACHES["default"]')


@pytest.mark.node
def test_a_node_that_cannot_start_is_named_and_the_others_end(tmp_path: Path) -> None:
    out = io.StringIO()
    with pytest.raises(CommandError, match=r"Node n1 exited with code 2(.|\n)*max_bytes must be") as caught:
        call_command(
            "keyspace_cluster",
            "--data",
            str(tmp_path),
            "--nodes",
            "1",
            "--port",
            "0",
            "--",
            "--max-bytes=1",
            stdout=out,
        )
    assert "n1.log" in str(caught.value)


def test_the_table_says_how_the_nodes_ended_when_none_is_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def end_a_node(seconds: float) -> None:
        if not running:
            raise KeyboardInterrupt
        running.pop()

    running = ["n1", "n2"]
    FakeCluster().install(monkeypatch).statuses.clear()
    monkeypatch.setattr(LocalNode, "pid", 77)
    monkeypatch.setattr(LocalNode, "exit_code", property(lambda node: None if node.name in running else 1))
    for method in ("start", "await_leader", "stop"):
        monkeypatch.setattr(LocalCluster, method, Mock())
    monkeypatch.setattr(keyspace_cluster, "sleep", end_a_node)
    ran = run("keyspace_cluster", "--data", tmp_path, "--nodes", 2, "--port", 0)
    lines = ran.out.splitlines()[-3:]
    assert [line.count("exit 1") for line in lines] == [0, 1, 2]
    assert lines[-1].startswith("n1 down")
