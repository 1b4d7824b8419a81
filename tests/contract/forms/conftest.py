"""Leaves out the table's tests for which ``KEYSPACE_ENGINES`` names no engine."""

from pathlib import Path

import pytest


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """pytest would report them as skipped, although a run with other engines covers them."""
    items[:] = [item for item in items if not _has_no_engine(item)]


def _has_no_engine(item: pytest.Item) -> bool:
    if item.path.parent != Path(__file__).parent or "records" not in item.fixturenames:
        return False
    return not isinstance(item.callspec.params["records"], str)
