"""Isolates tests under pytest, and provides two fixtures. pytest loads this plugin as soon as the package is installed.

``keyspace_caches``
    Puts a temporary folder or node for every alias into ``settings.CACHES``, and deletes their cache records before the test.
``keyspace_node``
    A node for one test, such as ``keyspace_node.location``; :class:`~django_keyspace.testing.RunningNode` can stop and kill it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest

from django_keyspace.testing import hooks, rollback

if TYPE_CHECKING:
    from pathlib import Path

    from django_keyspace.testing import RunningNode


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Isolate the process before Django is set up and before any ``conftest.py`` is imported."""
    pytest_configure(early_config)


def pytest_configure(config: pytest.Config) -> None:
    """Isolate the process, if a ``conftest.py`` has loaded this plugin."""
    hooks.start(config)
    config.add_cleanup(lambda: hooks.stop(config))


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(fixturedef: Any) -> Iterator[None]:
    """Keep the objects of fixtures that outlive a test."""
    with contextlib.nullcontext() if fixturedef.scope == "function" else rollback.kept():
        yield


@pytest.fixture(autouse=True)
def _keyspace_rollback() -> Iterator[None]:
    with hooks.isolated_test():
        yield


@pytest.fixture(scope="session")
def _keyspace_stores(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, dict[str, Any]]]:
    from django_keyspace.testing.isolation import isolated_caches

    objects = rollback.dump_objects()
    with isolated_caches(tmp_path_factory.mktemp("keyspace")) as aliases:
        rollback.load_objects(objects)
        yield aliases


@pytest.fixture
def keyspace_caches(_keyspace_stores: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Give every alias a temporary store without cache records."""
    from django_keyspace.testing.isolation import clear_caches

    clear_caches()
    return _keyspace_stores


@pytest.fixture
def keyspace_node(tmp_path: Path) -> Iterator[RunningNode]:
    """A node for one test."""
    from django_keyspace.testing import running_node

    with running_node(data=tmp_path / "keyspace-node", durability="none") as node:
        yield node
