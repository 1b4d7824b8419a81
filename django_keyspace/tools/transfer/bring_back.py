"""Brings back the records that a store in use has lost since a backup, but not its sessions and jobs.

Those end by being deleted. Restoring them would log a visitor in again, or repeat a job that has finished.
"""

import re
from dataclasses import dataclass, field
from typing import Final

from django_keyspace.backend.arguments.session_keys import is_session_key
from django_keyspace.operations import MODELS_BASE
from django_keyspace.tools.output.tables import counted
from django_keyspace.tools.transfer.collection_copy import is_collection, portions
from django_keyspace.tools.transfer.object_copy import INDEX, OBJECT, UNIQUE, ModelCopy
from django_keyspace.tools.transfer.record_copy import RecordCopy
from django_keyspace.tools.transfer.record_pages import Database

TASK_PREFIX: Final = b"django_keyspace.storedtask"
"""The ``Meta.prefix`` of the model that holds the jobs of ``django.tasks``."""
_CELERY_MESSAGES: Final = re.compile(rb"celery:(?:ready:(?:\d[rw]|inbox:[^:]+)|held:[^:]+:\d+:\d):[^:]*\Z")
"""Ends the key of a list of messages: see ``celery_broker/keys.py``, which cannot be imported without Celery."""
_KEY_PREFIX_AND_VERSION: Final = re.compile(r"\A.*?:\d+:")


@dataclass
class BringBack(RecordCopy):
    """A merge from a backup that keeps existing records. An empty database of the target gets everything.

    Attributes:
        sessions, jobs: how many the target lacks, and has not got; set by :meth:`run`.
        records_left_out: how many of the backup's records that concerns; set by :meth:`run`.
    """

    sessions: int = field(default=0, init=False)
    jobs: int = field(default=0, init=False)
    records_left_out: int = field(default=0, init=False)

    def run(self) -> int:
        """See :meth:`RecordCopy.run`."""
        self._databases_in_use = {number for number, count in enumerate(self.target.record_counts()) if count}
        return super().run()

    def existing_sentences(self) -> list[str]:
        """Also count the sessions and jobs that were left out, and say how to get them."""
        sentences = super().existing_sentences()
        counts = {"session": self.sessions, "job": self.jobs}
        if left_out := " and ".join(counted(count, noun) for noun, count in counts.items() if count):
            sentences.append(
                f"Left out {left_out}, which may have ended since the backup. To get them anyway, restore with "
                "--data FOLDER, and run keyspace_copy --keep-existing from that folder."
            )
        return sentences

    def existing_as_json(self) -> dict[str, int]:
        """Also count the sessions and jobs that were left out."""
        return super().existing_as_json() | {"left_out_sessions": self.sessions, "left_out_jobs": self.jobs}

    def _write_page(self, source: Database, target: Database, rows: list[tuple[bytes, bytes]]) -> None:
        if target.number not in self._databases_in_use:
            super()._write_page(source, target, rows)
            return
        sessions = {key for key, _ in rows if _is_session(key)}
        queues = {key for key, record in rows if is_collection(record) and _CELERY_MESSAGES.search(key)}
        left_out = sessions | queues
        existing = target.existing(list(left_out))
        self._count_existing(len(existing))
        self.records_left_out += len(left_out - existing)
        self.sessions += len(sessions - existing)
        for key in queues - existing:
            self.jobs += sum(len(messages) for _, messages in portions(source, key, "list"))
        super()._write_page(source, target, [(key, record) for key, record in rows if key not in left_out])

    def _copy_model(self, copy: ModelCopy) -> None:
        # The alias's model_prefix and a colon may come first, and a zero byte follows.
        _, _, own_prefix = copy.prefix[:-1].rpartition(b":")
        if own_prefix != TASK_PREFIX or copy.target.number - MODELS_BASE not in self._databases_in_use:
            super()._copy_model(copy)
            return
        for rows in copy.source.pages(OBJECT + copy.prefix):
            existing = copy.target.existing([key for key, _ in rows])
            self._progress.existing.objects += len(existing)
            self.jobs += len(rows) - len(existing)
        self.records_left_out += sum(map(copy.count_source, (OBJECT, INDEX, UNIQUE)))


def _is_session(stored_key: bytes) -> bool:
    return is_session_key(_KEY_PREFIX_AND_VERSION.sub("", stored_key.decode("utf-8", "replace")))
