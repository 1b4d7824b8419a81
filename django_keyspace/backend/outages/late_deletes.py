"""Deletes keys after an outage, but spares the non-evictable records that were written since the failure."""

import contextlib
import logging
from collections.abc import Mapping, Sequence
from typing import Final

from django_keyspace._utils.quoting import shown
from django_keyspace.backend.config.options import Config
from django_keyspace.backend.outages.delete_backlog import Failure, Slice
from django_keyspace.backend.tagging.checking import latest_records
from django_keyspace.exceptions import LocalError
from django_keyspace.operations import Call, ops
from django_keyspace.operations.range_scans import SLICE_KEYS, RangeScan, delete_range
from django_keyspace.operations.steps import Steps
from django_keyspace.store.clock import boot_ms
from django_keyspace.store.records.record import FLAGS_AT, Flag, revision_of, unchanged
from django_keyspace.store.records.tag_records import LOG_KEY, RESERVED_PREFIX

logger = logging.getLogger("django_keyspace.backend")

CALLS_PER_SLICE_MAX: Final = 4
"""Deleting a slice of keys takes at most this many calls."""
_STATUS_AGE_MS_MAX: Final = 100


class LateDeletes:
    """The steps of one attempt to send an alias's pending deletes.

    A non-evictable record is deleted only if its revision is one that the store had reached at the failure. A folder's revision
    is read at that moment. A node looks it up afterwards (``store/environment/revision_history.py``).
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self._database = config.database
        self._status_read_ms: int | None = None
        self._log_clock_offset_ms = 0
        self._has_non_evictable_records = True

    def send(self, targets: Slice) -> Steps[list[bytes]]:
        """Delete a slice of the backlog. Returns the keys that changed meanwhile, and need another attempt.

        A slice has targets of one kind, each with its failure: a ``clear``, one range, some tag records, or some keys.
        """
        first_target = next(iter(targets))
        with contextlib.suppress(LocalError):  # a retry would be refused again
            match first_target:
                case "clear", *_:
                    yield first_target
                case "delete_range", *_:
                    yield from self._delete_range(first_target, targets[first_target])
                case _ if first_target.startswith(RESERVED_PREFIX):
                    # These are tag records. The log of invalidations goes too, so that no running computation stores its result.
                    yield from ops.delete_many(self._database, [LOG_KEY, *targets])
                case _:
                    return (yield from self._delete_keys(targets))
        return []

    def _delete_keys(self, failures: Mapping[bytes, Failure]) -> Steps[list[bytes]]:
        if (yield from self._may_have_non_evictable_records()):
            return (yield from self._delete_unless_newer(failures))
        yield from ops.delete_many(self._database, list(failures))
        return []

    def _delete_range(self, call: Call, failure: Failure) -> Steps[None]:
        """Delete the keys of a ``delete_range`` call. If some may be non-evictable, spare those written after the failure."""
        _, database, prefix, matches, atomic = call
        if not (yield from self._may_have_non_evictable_records()):
            yield from delete_range(database, prefix, matches, atomic)
            return
        scan = RangeScan(database, prefix, page_rows=SLICE_KEYS)
        for page in scan:
            keys = list(filter(matches, scan.take((yield page))))
            while keys:
                keys = yield from self._delete_unless_newer(dict.fromkeys(keys, failure))

    def _may_have_non_evictable_records(self) -> Steps[bool]:
        """Return whether the database may have non-evictable records, by a status that is at most 100 ms old.

        Reading the status also updates the offset from this host's clock to the store's, which :meth:`_find_revisions` needs.
        """
        if self._status_read_ms is None or boot_ms() - self._status_read_ms > _STATUS_AGE_MS_MAX:
            status = yield from ops.status()
            self._status_read_ms = boot_ms()
            # The reply's latency and rounding can only move a failure further into the past.
            self._log_clock_offset_ms = status["log_time_ms"] - self._status_read_ms - 2
            self._has_non_evictable_records = status["kept_records_by_database"][self._database] > 0
        return self._has_non_evictable_records or not self._config.evictable

    def _delete_unless_newer(self, failures: Mapping[bytes, Failure]) -> Steps[list[bytes]]:
        """Delete the keys, except for non-evictable records that may be newer than their failure. Those are logged.

        Returns the keys whose records changed between the read and the delete.
        """
        all_records = yield from latest_records(self._database, list(failures))
        records = {key: record for key, record in zip(failures, all_records, strict=True) if record is not None}
        non_evictable_keys = [key for key, record in records.items() if not record[FLAGS_AT] & Flag.EVICTABLE]
        yield from self._find_revisions([failures[key] for key in non_evictable_keys])
        for key in non_evictable_keys:
            (revision,) = revision_of(records[key])
            revision_at_failure = failures[key].revision or 0  # if it is unknown, every record may be newer
            if revision > revision_at_failure:
                del records[key]
                logger.warning(
                    "A failed delete of %s in %s was not repeated, because the record is not evictable and may be newer than "
                    "the failure. Delete it again if it is outdated.",
                    shown(key.decode(errors="replace")),
                    self._config.location,
                )
        if not records:
            return []
        # A cas without a new value deletes the key, if its record is still the one that was read.
        conditional_deletes = [
            ("cas", self._database, unchanged(key, record), None, None) for key, record in records.items()
        ]
        replies = yield from ops.batch(conditional_deletes)
        changed_keys = []
        for key, (status, result) in zip(records, replies, strict=True):
            if status == "ok":
                was_deleted, _ = result
                if not was_deleted:
                    changed_keys.append(key)
        return changed_keys

    def _find_revisions(self, failures: Sequence[Failure]) -> Steps[None]:
        """Ask the node which revision it had reached at each failure, and store it there."""
        without_revision = [failure for failure in dict.fromkeys(failures) if failure.revision is None]
        if without_revision and self._config.is_remote:
            times_ms = [max(failure.at_ms + self._log_clock_offset_ms, 0) for failure in without_revision]
            revisions = yield from ops.revisions_at(times_ms)
            for failure, revision in zip(without_revision, revisions, strict=True):
                failure.revision = revision
