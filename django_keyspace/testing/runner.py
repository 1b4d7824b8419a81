"""Django's test runner with stores and nodes of its own, one set per parallel worker.

``TEST_RUNNER = "django_keyspace.testing.runner.KeyspaceTestRunner"``, or :class:`IsolatedCachesMixin` before another runner of
yours.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from multiprocessing.util import Finalize
from pathlib import Path
from typing import Any, Final

from django.test import runner

from django_keyspace.testing.isolation import isolated_caches
from django_keyspace.testing.rollback import rolling_back_objects

_FOLDER_VARIABLE: Final = "KEYSPACE_TEST_FOLDER"
"""Tells workers the folder that the runner removes at the end, since workers exit without cleaning up."""


def init_worker(*arguments: Any, **options: Any) -> None:
    """Prepare a worker: first as Django does, then with locations of its own for its caches."""
    runner._init_worker(*arguments, **options)  # type: ignore[attr-defined]
    stack = contextlib.ExitStack()
    stack.enter_context(isolated_caches(Path(os.environ[_FOLDER_VARIABLE]) / f"worker-{os.getpid()}"))
    stack.enter_context(rolling_back_objects())
    # multiprocessing workers run finalizers, but no atexit handlers.
    Finalize(None, stack.close, exitpriority=100)


class IsolatedParallelTestSuite(runner.ParallelTestSuite):
    """A parallel test suite whose workers each have their own stores."""

    init_worker = init_worker


class IsolatedCachesMixin:
    """Keeps a test runner's tests away from the configured stores and nodes, and from those of other workers."""

    parallel_test_suite: type[runner.ParallelTestSuite] = IsolatedParallelTestSuite

    def setup_test_environment(self, **options: Any) -> None:
        """Set up the environment with temporary stores."""
        super().setup_test_environment(**options)  # type: ignore[misc]
        self._places = contextlib.ExitStack()
        folder = self._places.enter_context(
            tempfile.TemporaryDirectory(prefix="keyspace-tests-", ignore_cleanup_errors=True)
        )
        os.environ[_FOLDER_VARIABLE] = folder
        self._places.callback(os.environ.pop, _FOLDER_VARIABLE, None)
        self._places.enter_context(isolated_caches(Path(folder) / "main"))
        self._places.enter_context(rolling_back_objects())

    def teardown_test_environment(self, **options: Any) -> None:
        """Remove the temporary stores, and tear down the environment."""
        self._places.close()
        super().teardown_test_environment(**options)  # type: ignore[misc]


class KeyspaceTestRunner(IsolatedCachesMixin, runner.DiscoverRunner):
    """Django's test runner, with temporary stores."""
