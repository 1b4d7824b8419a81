"""The table of all features: its program runs, compares like with like, and puts the worst row first."""

import json
import multiprocessing
import shutil
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

from benchmarks import chart, features
from benchmarks.feature_site.process import CASES
from benchmarks.measures import Subject, WrongAnswer
from benchmarks.servers import ROOT

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it reads Linux's process clocks")


def run(folder: Path, *flags: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, features.__file__, "--rounds=1", "--scale=0.01", f"--json={folder / 'out.json'}", *flags]
    return subprocess.run(command, capture_output=True, text=True, timeout=300)


def test_the_row_with_the_highest_ratio_to_its_first_peer_leads() -> None:
    times = {
        "tags: invalidate_tags": {"folder": [900.0], "node": [1_900.0]},
        "cache incr": {"folder": [10.0], "node": [60.0], "redis": [40.0], "memcached": [1.0]},
        "model count": {"folder": [50.0], "node": [300.0], "postgresql": [100.0]},
    }
    assert features.table(times).splitlines() == [
        "| Case | Folder, µs | Node, µs | ÷ django-redis | ÷ memcached | ÷ PostgreSQL |",
        "|---|---:|---:|---:|---:|---:|",
        "| model count | 50 | 300 |  |  | 0.50 / 3.0 |",
        "| cache incr | 10 | 60 | 0.25 / 1.50 | 10 / 60 |  |",
        "| tags: invalidate_tags | 900 | 1,900 |  |  |  |",
    ]


def test_beside_another_release_the_row_that_lost_most_leads() -> None:
    times = {
        "model count": {"folder": [50.0], "folder-beside": [100.0], "postgresql": [1.0]},
        "cache incr": {"folder": [12.0], "folder-beside": [10.0]},
    }
    assert features.table(times).splitlines()[2:] == [
        "| cache incr | 12 | 1.20 |  |",
        "| model count | 50 | 0.50 | 50 |",
    ]


def test_a_site_with_another_result_is_not_timed() -> None:
    pipe, sites_end = multiprocessing.Pipe()
    with pipe, sites_end:
        sites_end.send(("result", "60"))
        sites_end.send(("result", "59"))
        turns = features.Turns(CASES["model count"], {"folder": pipe, "sqlite": pipe})
        turns.prepare(Subject("folder", "folder", None))
        with pytest.raises(WrongAnswer, match="it returned 59, but folder returned 60"):
            turns.prepare(Subject("sqlite", "sqlite", None))


def test_the_chart_shows_the_median_of_cases_that_exist() -> None:
    assert set(chart.CALLS) <= set(CASES)
    times = {title: {"folder": [1.0, 7.0, 99.0]} for title in chart.CALLS}
    texts = [element.text for element in ElementTree.fromstring(chart.draw(times))]
    assert texts.count("7") == len(chart.CALLS)


@pytest.mark.slow
def test_a_small_run_beside_a_release_whose_incr_fails(tmp_path: Path) -> None:
    package = tmp_path / "clone" / "django_keyspace"
    shutil.copytree(ROOT / "django_keyspace", package)
    with (package / "backend" / "__init__.py").open("a") as source:
        source.write("\nKeyspaceCache.incr = None\n")
    done = run(tmp_path, "--only=folder,sqlite", "--cases=cache incr|model count$", f"--beside={package.parent}")
    assert done.returncode == 1, done.stderr
    assert "cache incr, on folder-beside: RuntimeError: TypeError" in done.stderr
    times = json.loads((tmp_path / "out.json").read_text())
    assert list(times["cache incr"]) == ["folder"]
    assert list(times["model count"]) == ["folder", "folder-beside", "sqlite"]
    assert done.stdout == features.table(times) + "\n"


@pytest.mark.slow
@pytest.mark.exhaustive
def test_every_case_runs_and_agrees_with_its_peer(tmp_path: Path) -> None:
    done = run(tmp_path, "--only=folder,redis,sqlite")
    assert done.returncode == 0, done.stderr
    times = json.loads((tmp_path / "out.json").read_text())
    assert [title for title, row in times.items() if min(row["folder"]) > 0] == list(CASES)
