"""The one kind of thread that the package starts in a site's process."""

from __future__ import annotations

import threading

from django_keyspace._platform import call_with_signals_blocked


class DaemonThread(threading.Thread):
    """A thread that neither keeps the process alive nor receives its signals.

    The system delivers a signal to any thread that has not blocked it. An ordinary thread would therefore let SIGTERM end the
    process while the host has blocked that signal, as Celery's workers do while they hold a shared lock.
    """

    def start(self) -> None:
        self.daemon = True
        call_with_signals_blocked(super().start)
