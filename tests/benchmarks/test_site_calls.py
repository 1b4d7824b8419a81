"""The benchmarks of backups, of workers and of a whole site run."""

import json
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from benchmarks import hosts, servers

FOLDER = Path(__file__).resolve().parents[2] / "benchmarks"
SHORT = ("--workers=1", "--warm=10", "--seconds=0.1")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="they read Linux's process clocks")]


def run(program: str, folder: Path, *flags: str) -> Any:
    result = folder / "out.json"
    command = [sys.executable, str(FOLDER / program), "--rounds=1", f"--json={result}", *flags]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return json.loads(result.read_text())


@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="it reads its memory as Linux reports it")
def test_follower(tmp_path: Path) -> None:
    assert run("follower.py", tmp_path, "--records=200")["200"]["round with 100 writes"] > 0


def test_many_workers(tmp_path: Path) -> None:
    found = run("many_workers.py", tmp_path, "--only=node", "--workers=2", "--pages=4")
    assert min(found["Node"].values()) > 0


def test_workers_that_compute(tmp_path: Path) -> None:
    results = run("computing_workers.py", tmp_path, "--only=folder", "--servers=gunicorn", *SHORT)
    assert results["gthread"]["folder"]["requests_per_s"] > 0
    assert 0 <= results["gthread"]["folder"]["locked_share"] <= 1


def test_a_whole_site(tmp_path: Path) -> None:
    found = run("whole_site.py", tmp_path, "--only=node", "--servers=gunicorn", *SHORT)
    assert min(found["gunicorn"]["node"].values()) > 0


@pytest.mark.exhaustive
@pytest.mark.parametrize("server", ["gunicorn", "uvicorn"])
def test_the_page_that_misses(tmp_path: Path, server: str) -> None:
    pytest.importorskip(server)
    found = run("whole_site.py", tmp_path, "--only=folder", f"--servers={server}", "--page=search", *SHORT)
    assert found[server]["folder"]["requests"] > 0


@pytest.mark.exhaustive
def test_the_api_view_under_many_connections(tmp_path: Path) -> None:
    flags = ("--only=folder", "--servers=gunicorn", "--page=api", "--concurrency=300")
    found = run("whole_site.py", tmp_path, *flags, *SHORT)
    assert found["gunicorn"]["folder"]["requests"] >= 300


@pytest.mark.exhaustive
def test_a_site_across_a_network(tmp_path: Path) -> None:
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "tc", "nsenter", "unshare", "vde_switch", "wirefilter"))):
        pytest.skip("needs root, iproute2, vde-switch and vde-wirefilter")
    if subprocess.run(["unshare", "--net", "true"], capture_output=True).returncode:
        pytest.skip("this machine allows no network namespaces")
    devices, names = socket.if_nameindex(), ("node", "cluster")
    found = run("network.py", tmp_path, f"--only={','.join(names)}", "--clients=4", *SHORT)
    assert all(min(found[phase][name].values()) > 0 for phase in ("few clients", "many clients") for name in names)
    # Load can only lengthen it. Without the delay it would be a tenth.
    assert found["round trip"]["idle"]["median_ms"] > 0.5
    assert socket.if_nameindex() == devices


def test_an_interrupted_start_leaves_no_server(monkeypatch: pytest.MonkeyPatch) -> None:
    started = []

    def interrupt(server: servers.Server, *_: object) -> None:
        started.append(server.process)
        raise KeyboardInterrupt

    monkeypatch.setattr(servers, "_wait_until_listening", interrupt)
    with pytest.raises(KeyboardInterrupt), servers.Workspace() as workspace:
        workspace.start_server("sleeper", lambda port: ["sleep", "30"])
    assert started[0].poll() is not None


def test_the_network_names_what_it_lacks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    for user, remedy in ((1000, "with sudo"), (0, "apt-get install iproute2 util-linux")):
        monkeypatch.setattr(os, "geteuid", lambda user=user: user)
        with pytest.raises(hosts.NoNetwork, match=remedy), hosts.running(2, tmp_path):
            pass
