"""Makes the jobs of Celery's ``delay_on_commit()`` vanish with a ``kv.atomic()`` block.

Outside an SQL transaction, that method sends its job at once, and the broker adds it to the block. Inside one, as with
``ATOMIC_REQUESTS``, the job waits among Django's commit hooks, and would be sent even if the block had failed.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import Any

from django_keyspace.backend.celery_writes import alias_in_url
from django_keyspace.backend.tagging.transactions import open_transactions
from django_keyspace.kv.access.transaction import Transaction


def drop_postponed_jobs_on_rollback(transaction: Transaction) -> None:
    """Drop the jobs that are postponed from now on, if the block that has just begun rolls back."""
    if "celery.contrib.django.task" not in sys.modules:
        return
    for connection in open_transactions():
        hooks = connection.run_on_commit
        last_hook = hooks[-1] if hooks else None
        with transaction.lock:
            transaction.on_rollback(partial(_drop_jobs_after, connection, last_hook))


def _drop_jobs_after(connection: Any, last_hook: object) -> None:
    hooks = connection.run_on_commit
    for position in reversed(range(len(hooks))):
        if hooks[position] is last_hook:
            return
        _, function, _ = hooks[position]
        if _sends_job_to_our_broker(function):
            del hooks[position]


def _sends_job_to_our_broker(function: object) -> bool:
    if not isinstance(function, partial):
        return False
    task = getattr(function.func, "__self__", None)
    if not isinstance(task, sys.modules["celery"].Task):
        return False
    return alias_in_url(task.app.conf.broker_write_url) is not None
