"""Adds skipped tests to the list of checks that ``.ci/run`` has left out."""

import os
import re
from collections.abc import Iterable

import pytest

COVERED_BY_OTHER_STEPS = re.compile(r"Windows|macOS|other systems|\.ci/wine")
"""Reasons that name another system. All others are listed, so that a new one cannot go unnoticed."""


def record(skipped: Iterable[pytest.TestReport | pytest.CollectReport]) -> None:
    """Append each test file and its reason to the file that ``KEYSPACE_SKIPS_FILE`` names, if that is set."""
    path = os.environ.get("KEYSPACE_SKIPS_FILE")
    if not path:
        return
    lines = set()
    for report in skipped:
        _, _, message = report.longrepr
        reason = message.removeprefix("Skipped: ")
        if not COVERED_BY_OTHER_STEPS.search(reason):
            lines.add(f"tests in {report.fspath}: {reason}\n")
    with open(path, "a", encoding="utf-8") as file:
        file.writelines(sorted(lines))
