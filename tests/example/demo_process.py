"""Runs the example site in a process of its own."""

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

MANAGE = Path(__file__).resolve().parents[2] / "example_project" / "manage.py"


def environment(tmp_path: Path, **extra: str) -> dict[str, str]:
    """Return this process's environment without its own Django settings, and with a store of this test."""
    kept = {key: value for key, value in os.environ.items() if key not in ("DJANGO_SETTINGS_MODULE", "DEMO_NODE")}
    # The package may be tested from its source, without being installed.
    import_path = os.pathsep.join(entry for entry in (os.environ.get("PYTHONPATH"), str(MANAGE.parents[1])) if entry)
    ours = {"DEMO_CACHE": str(tmp_path / "cache"), "DEMO_NODE_DATA": str(tmp_path / "node"), "PYTHONPATH": import_path}
    ours["DEMO_CLUSTER_DATA"] = str(tmp_path / "cluster")
    return {**kept, **ours, **extra}


@contextmanager
def running_demo(tmp_path: Path, *arguments: str, **extra: str):
    """Run the demo and give (process, its lines up to the address, the address); ends it whatever happens."""
    process = subprocess.Popen(
        [sys.executable, str(MANAGE), "demo", *arguments],
        env=environment(tmp_path, **extra),
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    try:
        lines = []
        for line in process.stdout:
            lines.append(line.rstrip())
            if "Serving at " in line:
                yield process, lines, line.partition("Serving at ")[2].split()[0]
                break
        else:
            pytest.fail(f"the demo ended without serving: {lines}")
    finally:
        if process.poll() is None:
            process.terminate()
        process.communicate(timeout=60)
