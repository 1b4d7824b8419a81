"""Fixtures for the tests of outages."""

import pytest

from django_keyspace.backend.outages import pending_deletes


@pytest.fixture
def _no_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the deletes to the test's own calls."""
    monkeypatch.setattr(pending_deletes.InvalidatingEngine, "_start_thread", lambda engine: None)
