"""The expiring record by which a resident worker shows that it lives."""

from collections.abc import Sequence
from typing import Final

from django.utils import timezone

from django_keyspace.task_backend.models import StoredWorker
from django_keyspace.task_backend.options import Options

_RENEWAL_INTERVAL_S: Final = 10.0
_TIMEOUT_S: Final = 30


class Presence:
    """The record of one ``keyspace_worker``.

    Arguments:
        queue_names: None for all queues.
        concurrency: how many tasks it runs at once.
    """

    def __init__(self, options: Options, worker_id: str, queue_names: Sequence[str] | None, concurrency: int) -> None:
        self._alias = options.alias
        self._values = {
            "id": worker_id,
            "backend": options.backend,
            "queue_names": queue_names,
            "concurrency": concurrency,
            "started_at": timezone.now(),
        }

    def renew(self) -> float:
        """Store the record. Returns the seconds until that is due again."""
        StoredWorker(**self._values).save(force=True, using=self._alias, timeout=_TIMEOUT_S)
        return _RENEWAL_INTERVAL_S

    def remove(self) -> None:
        StoredWorker.objects.using(self._alias).filter(pk=self._values["id"]).delete()
