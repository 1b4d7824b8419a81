"""Smoke run of the comparison of models with the ORM."""

import subprocess
import sys

import pytest

from benchmarks import model_live_site, model_queries


@pytest.mark.slow
def test_a_small_run_measures_every_query() -> None:
    done = subprocess.run([sys.executable, model_queries.__file__, "30"], capture_output=True, text=True, timeout=90)
    assert done.returncode == 0, done.stderr
    _, *rows = done.stdout.splitlines()
    queries = model_queries.QUERIES | model_queries.SINGLE_OBJECTS | model_queries.ADMIN_PAGES
    assert [row.rsplit(maxsplit=3)[0] for row in rows] == [title for title, _ in queries.values()]


@pytest.mark.exhaustive
@pytest.mark.slow
def test_a_small_run_on_three_nodes() -> None:
    command = [sys.executable, model_live_site.__file__, "30", "--repeats=1"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=90)
    assert done.returncode == 0, done.stderr
    rows = [row for row in done.stdout.splitlines() if row[0].isalpha()]
    assert [row.rsplit(maxsplit=3)[0] for row in rows] == [*model_live_site.QUERIES, model_live_site.BYSTANDER] * 2
