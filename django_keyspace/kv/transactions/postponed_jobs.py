"""Makes the jobs of Celery's ``delay_on_commit()`` vanish with a ``kv.atomic()`` block.

Outside an SQL transaction, that method sends its job at once, and the broker adds it to the block. Inside one, as with
``ATOMIC_REQUESTS``, the job waits among Django's commit hooks, and would be sent even if the block had failed.
"""

import sys
from functools import partial

from django_keyspace.backend.celery_writes import alias_in_url
from django_keyspace.backend.tagging.transactions import commit_hooks, drop_commit_hooks, open_transactions
from django_keyspace.kv.access.transaction import Transaction


def drop_postponed_jobs_on_rollback(transaction: Transaction) -> None:
    """Drop the jobs that are postponed from now on, if the block that has just begun rolls back."""
    if "celery.contrib.django.task" not in sys.modules:
        return
    for connection in open_transactions():
        drop_jobs = partial(drop_commit_hooks, connection, commit_hooks(connection), _sends_job_to_our_broker)
        with transaction.lock:
            transaction.on_rollback(drop_jobs)


def _sends_job_to_our_broker(function: object) -> bool:
    if not isinstance(function, partial):
        return False
    task = getattr(function.func, "__self__", None)
    if not isinstance(task, sys.modules["celery"].Task):
        return False
    return alias_in_url(task.app.conf.broker_write_url) is not None
