"""Smoke run of the comparison with the ancestors, and its cleanup."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import ancestors
from benchmarks.ancestor_subjects import SUBJECTS, searched_keys

pytestmark = pytest.mark.exhaustive

PROGRAM = Path(__file__).resolve().parents[2] / "benchmarks" / "ancestors.py"


def run(*arguments: str, folder: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(PROGRAM), "--folder", str(folder), "--quick", "--rounds", "1", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=90, cwd=folder)


def test_a_quick_run(tmp_path: Path) -> None:
    stores, result_file = tmp_path / "stores", tmp_path / "out.json"
    stores.mkdir()
    measures = "get,set,incr,get_100,set_10000,list,match_regex"
    done = run("--only", "keyspace,kyoto,lmdb", "--measures", measures, "--json", str(result_file), folder=stores)
    assert done.returncode == 0, done.stderr
    found = json.loads(result_file.read_text())
    assert set(found["measures"]) == set(measures.split(","))
    for name, measure in found["measures"].items():
        for subject in ("keyspace", "kyoto", "lmdb"):
            result = measure["results"][subject]
            if (name, subject) == ("match_regex", "keyspace"):
                assert result == {"skipped": "it has no such call"}
            else:
                assert result["median"] > 0, (name, subject)
                assert result["to_lmdb"]["round_count"] == 1
    assert "Many keys at once" in done.stdout
    assert "x lmdb" in done.stdout
    assert list(stores.iterdir()) == []


@pytest.mark.parametrize("option", ["--only", "--measures"])
def test_unknown_names_are_refused(option: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        ancestors.parse([option, "nobody"])
    assert "nobody is not one of" in capsys.readouterr().err


def test_every_subject_implements_the_core_measures() -> None:
    for name, (_, cls) in SUBJECTS.items():
        methods = {method for method in ancestors.MEASURES_BY_NAME if hasattr(cls, method)}
        assert {"get", "set", "incr", "get_10000", "set_10000", "list"} <= methods, name


def test_the_keys_of_the_large_store_are_distinct() -> None:
    assert len(set(searched_keys(50_000))) == 50_000
