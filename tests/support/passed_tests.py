"""Lets the steps of ``.ci/run`` share a list of the tests that have passed, so that each test runs once.

A test that one step skips, such as for lack of root, is not in the list. The next step that selects it tries it again.
"""

import os
from collections.abc import Iterable
from pathlib import Path

import pytest

_VARIABLE = "KEYSPACE_PASSED_FILE"
_path = os.environ.get(_VARIABLE)


def read() -> set[str]:
    """Return the ids in the file that ``KEYSPACE_PASSED_FILE`` names, if that is set."""
    # Some tests start pytest themselves, such as to try a mutation. Those runs must neither skip nor record a test.
    os.environ.pop(_VARIABLE, None)
    if not _path or not os.path.exists(_path):
        return set()
    return set(Path(_path).read_text(encoding="utf-8").split("\n"))


def record(passed: Iterable[pytest.TestReport]) -> None:
    """Append the tests' ids to that file."""
    if not _path:
        return
    with open(_path, "a", encoding="utf-8") as file:
        file.writelines(f"{report.nodeid}\n" for report in passed)
