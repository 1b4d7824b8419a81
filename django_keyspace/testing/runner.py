"""A test runner that runs all tests inside :func:`~django_keyspace.testing.isolated_caches`, with one block per worker.

``TEST_RUNNER = "django_keyspace.testing.runner.KeyspaceTestRunner"``, or :class:`IsolatedCachesMixin` before another runner of
yours.
"""

import contextlib
from typing import Any

from django.test import runner

from django_keyspace.testing.isolation import isolated_caches


class IsolatedCachesMixin:
    """Overrides ``CACHES`` with temporary folders and nodes.

    Example:
        from django.test.runner import DiscoverRunner
        from django_keyspace.testing.runner import IsolatedCachesMixin

        class SiteTestRunner(IsolatedCachesMixin, DiscoverRunner):
            pass
    """

    def setup_test_environment(self, **options: Any) -> None:
        """Set up the environment with temporary stores."""
        super().setup_test_environment(**options)  # type: ignore[misc]
        self._isolation_stack = contextlib.ExitStack()
        self._isolation_stack.enter_context(isolated_caches())

    def teardown_test_environment(self, **options: Any) -> None:
        """Remove the temporary stores, and tear down the environment."""
        self._isolation_stack.close()
        super().teardown_test_environment(**options)  # type: ignore[misc]


class KeyspaceTestRunner(IsolatedCachesMixin, runner.DiscoverRunner):
    """Django's test runner, with temporary folders and nodes in ``CACHES``.

    Example:
        # settings.py
        TEST_RUNNER = "django_keyspace.testing.runner.KeyspaceTestRunner"
    """
