"""Makes small models take the paths of large ones, and plays a node that refuses each scan for its size."""

from typing import Any

import pytest

from django_keyspace.exceptions import ValueTooLarge
from django_keyspace.kv.reads import cursor, groups, matches, paged_reader, scans, slice_scan, slices
from django_keyspace.operations import scan_walker, scanner, unwrap

SMALL_LIMITS = {
    "FIRST_ROWS": 2,
    "_FIRST_ROWS": 2,
    "_WHOLE_FIRST_ROWS": 2,
    "_FEW": 1,
    "SMALL": 6,
    "PROBES_PER_OBJECT": 2,
    "_PROBES_PER_RIVAL_ROW": 2,
    "_UNPACKED_ROWS_MAX": 6,
    "ROWS_MAX": 5,
    "_TINY_RIVAL_ROWS": 8,
    "_COMPARED_ROWS_MAX": 96,
    "_STREAMED_ROWS_MAX": 10,
    "_SORTED_RUN_MAX": 3,
    "_SPARE_ROWS": 2,
}
READERS = ["store", "pages", "over the limit"]
"""Over the limit, the store gives up each scan for its time. With "pages", it refuses the scan for its size."""


def shrink_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make two dozen objects take the paths of large models."""
    for module in (cursor, groups, matches, paged_reader, scan_walker, scanner, scans, slice_scan, slices):
        for name in SMALL_LIMITS.keys() & vars(module):
            monkeypatch.setattr(module, name, SMALL_LIMITS[name])
    monkeypatch.setattr(matches, "PAGE_ROWS_MAX", 3)
    monkeypatch.setattr(paged_reader, "PAGE_ROWS_MAX", 5)
    monkeypatch.setattr("django_keyspace.store.reads.scans._STRIDE_MAX", 3)
    monkeypatch.setattr("django_keyspace.store.reads.scans.RECORD_BYTES_MAX", 500)
    monkeypatch.setattr("django_keyspace.store.reads.queries.COUNT_SLICE_ROWS", 3)
    monkeypatch.setattr("django_keyspace.store.reads.queries._FAST_COUNT_ROWS", 5)


def use_reader(monkeypatch: pytest.MonkeyPatch, model: Any, reader: str) -> None:
    """Answer a model's scans by one of :data:`READERS`."""
    if reader == "over the limit":
        monkeypatch.setattr(scans, "TIME_MS_MAX", 0)
    elif reader == "pages":
        for name in ("_send_operation", "_asend_operation"):
            monkeypatch.setattr(model._storage(), name, _without_scan(getattr(model._storage(), name)))


def _without_scan(send: Any) -> Any:
    def sending(*call: Any) -> Any:
        if unwrap(call)[0] == "scan":
            raise ValueTooLarge("The scan is too large.")
        return send(*call)

    return sending
