"""A folder for a store, and processes that use it."""

import sys

import pytest

if sys.platform == "win32":
    pytest.skip("these tests kill, stop and fork processes", allow_module_level=True)


@pytest.fixture
def folder(tmp_path) -> str:
    """Where a store may be made."""
    return str(tmp_path / "store")
