"""Lets ``migrate`` protect the records that a durable alias has inherited from a cache."""

from collections.abc import Iterator
from typing import Final

from django.core.management.base import CommandError

from django_keyspace.backend.aliases import valid_configs
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.tools.output.tables import counted
from django_keyspace.tools.records.evictable_records import EvictableRecords, has_room_to_rewrite
from django_keyspace.tools.targets import Target, UnusedStore, target_from

_SCAN_S: Final = 2.0
"""How long to look for such a record. A held lock is evictable too, and must not make each deploy read the whole store."""


def protect_inherited_records() -> Iterator[str]:
    """Make the evictable records of each durable alias durable, if that is safe. Yields what was done, or is left to do."""
    for alias, config in valid_configs().items():
        if config.evictable:
            continue
        try:
            yield from _protect(alias, target_from({"using": alias}))
        except UnusedStore:
            continue
        except (KeyspaceError, CommandError) as error:  # an outage must not stop a deploy
            yield f"The durable alias {alias!r} could not be checked for evictable records: {error}"


def _protect(alias: str, target: Target) -> Iterator[str]:
    records = EvictableRecords(alias, target)
    count = records.count(_SCAN_S)
    remedy = f"Run manage.py keyspace_make_durable --alias {alias}."
    if not count.found:
        if count.estimate:
            yield f"The durable alias {alias!r} may have evictable records, if it used to be a cache. {remedy}"
        return
    if not has_room_to_rewrite(target.status()):
        yield (
            f"The durable alias {alias!r} has {counted(count.estimate, 'evictable record')}, which a full store would "
            f"delete. They were not made durable, because the store is more than half full. {remedy}"
        )
        return
    page_counts: list[int] = []
    busy_keys = records.make_durable(page_counts.append)
    yield f"Made {counted(sum(page_counts), 'record')} of the alias {alias!r} durable."
    if busy_keys:
        yield f"{counted(len(busy_keys), 'key')} kept changing, and may still be evictable. {remedy}"
