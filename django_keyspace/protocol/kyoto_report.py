"""Status reports with the field names of Kyoto Tycoon and Tokyo Tyrant."""

from collections.abc import Mapping
from typing import Any, Final

from django_keyspace import __version__

NEVER_S: Final = 2**40 - 1
"""The expiration time that these servers report for a record that has none."""
_TREE_TYPE: Final = 0x31
"""Kyoto Cabinet's type number for a B+ tree in a file."""
_FORMAT: Final = 1


def _bytes(value: Any) -> bytes:
    return value if isinstance(value, bytes) else str(value).encode()


def status(store: Mapping[str, Any], database: int, count: int) -> dict[str, bytes]:
    """Return the result of ``KyotoTycoon.status``. Fields that have no counterpart here get a constant.

    Arguments:
        store: the result of the operation ``status``.
        database: the number of the database.
        count: its live records.
    """
    fields = {
        "count": count,
        "size": store["used_bytes"],
        "path": store["path"],
        "type": _TREE_TYPE,
        "realtype": _TREE_TYPE,
        "opts": 0,
        "libver": __version__,
        "librev": 0,
        "fmtver": _FORMAT,
        "chksum": 0,
        "recovered": 0,
        "reorganized": 0,
        "ktopts": 0,
        "ktcapcnt": -1,
        "ktcapsiz": store["max_bytes"],
        "capcnt": -1,
        "capsiz": store["max_bytes"],
        "records": store["records_by_database"][database] if database < len(store["records_by_database"]) else 0,
    }
    return {name: _bytes(value) for name, value in fields.items()}


def report(store: Mapping[str, Any]) -> dict[str, bytes]:
    """Return the result of ``KyotoTycoon.report``. ``store`` is the result of the operation ``status``."""
    fields = {
        "conf_version": __version__,
        "conf_durability": store["durability"],
        "db_total_count": store["records"],
        "db_total_size": store["used_bytes"],
        "serv_current_time": f"{store['log_time_ms'] / 1000:.6f}",
        "store_revision": store["revision"],
        "store_file_bytes": store["file_bytes"],
        "store_max_bytes": store["max_bytes"],
        "store_readers": store["readers"],
    }
    for number, records in enumerate(store["records_by_database"]):
        fields[f"db_{number}"] = f"count={records} path={store['path']}"
    return {name: _bytes(value) for name, value in fields.items()}


def tyrant_status(store: Mapping[str, Any], database: int, count: int) -> dict[str, Any]:
    """Return the answer of ``TokyoTyrant.status``, with unencoded numbers. Arguments are as for :func:`status`."""
    return {
        "version": __version__,
        "type": "B+ tree",
        "path": store["path"],
        "rnum": count,
        "size": store["used_bytes"],
        "time": store["log_time_ms"] / 1000,
        "db": database,
        "durability": store["durability"],
        "max_bytes": store["max_bytes"],
    }
