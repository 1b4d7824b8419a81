"""Estimates how long a node may work on a call, so that a client does not take the silence for a failure and send it again.

The estimate is coarse and generous. If it is too high, a large call notices a frozen node later.
"""

from __future__ import annotations

from typing import Final

from django_keyspace.operations.collections import COMBINING

_WORD_S: Final = 100e-6
"""For each name of an operation, a command or an option. Keys and values are bytes."""
_ITEM_S: Final = 5e-6
_BYTES_PER_S: Final = 5_000_000
_BULK: Final = COMBINING | {"clear", "clear_expiries", "prune"}
"""Writes whose time depends on what is stored, however small the request is."""
_BULK_S: Final = 2.0
_SAMPLES: Final = 16


def work_s(part: object) -> float:
    """Return the seconds that a call, or a part of its arguments, adds to an attempt. A long list is only sampled."""
    if isinstance(part, str):
        return _BULK_S if part in _BULK else _WORD_S
    if isinstance(part, bytes):
        return _ITEM_S + len(part) / _BYTES_PER_S
    if isinstance(part, list | tuple) and part:
        sample = part[:: len(part) // _SAMPLES + 1]
        return sum(map(work_s, sample)) * len(part) / len(sample)
    return _ITEM_S
