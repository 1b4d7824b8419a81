"""docs/reference/host-process.md lists what the package changes in a process."""

import importlib.util
import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.doc_pages import ROOT, codes, read, table_rows

PAGE = read("docs/reference/host-process.md")
ONLY_WITH_GREENLETS = {"kombu.utils.functional.sleep"}
"""This patch needs a Celery worker that gevent has patched, which the test's process is not."""
OF_MISSING_PACKAGES = set() if importlib.util.find_spec("import_export") else {"Resource.import_data"}


def listed(table: str) -> set[str]:
    return {name for row in table_rows(PAGE, table) for name in codes(row[0])}


def modules_with(*words: str) -> set[str]:
    package = ROOT / "django_keyspace"
    texts = {path.relative_to(package).as_posix(): path.read_text(encoding="utf-8") for path in package.rglob("*.py")}
    return {name for name, text in texts.items() if any(word in text for word in words)}


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has neither fork hooks nor the same signals")
def test_the_page_lists_exactly_the_patches_of_a_process(tmp_path: Path) -> None:
    program = Path(__file__).with_name("host_changes.py")
    done = subprocess.run([sys.executable, "-P", program, tmp_path], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    changes = {step: set(names) - listed("Hook") for step, names in json.loads(done.stdout).items()}
    assert set().union(*changes.values()) == listed("What") - ONLY_WITH_GREENLETS - OF_MISSING_PACKAGES
    assert changes["import_package"] == {"sys.meta_path"}
    assert changes["use_cache"] == changes["use_tags"] == changes["track_tables"] == set()
    assert changes["commit"] == changes["invalidate_with_autocommit_off"]


def test_only_the_listed_functions_depend_on_their_caller() -> None:
    functions = [codes(row[0])[0] for row in table_rows(read("docs/internals/clients.md"), "Function")]
    homes = {module for name in functions for module in modules_with(f"def {name}(")}
    for_warnings = {"backend/arguments/patterns.py", "kv/errors.py"}  # they only find the line to blame
    walkers = modules_with("_getframe", "_current_frames", "inspect.stack", "currentframe", "walk_stack")
    assert walkers - for_warnings == homes


def test_one_module_knows_djangos_state_of_transactions() -> None:
    words = ("run_on_commit", "_from_testcase", "atomic_blocks", "savepoint_ids")
    assert modules_with(*words) == {"backend/tagging/transactions.py"}
