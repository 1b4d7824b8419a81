"""Invalidates the site's tagged values after a copy or a restore has changed the objects of a model that has tags.

Such commands write raw records, so they cannot name the objects' tags, and invalidate all.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from django.core.management.base import CommandError

from django_keyspace.backend.aliases import alias_config, keyspace_aliases
from django_keyspace.backend.tagging.key_value_models import defined_models, has_tags
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.store.records.tag_records import RESERVED_PREFIX
from django_keyspace.tools.targets import Target, UnusedStore, target_from
from django_keyspace.tools.transfer.copy_plan import CopyPlan


def aliases_with_written_objects(target: Target, plan: CopyPlan) -> list[str]:
    """Return the site's aliases whose objects a plan may change."""
    if plan.prefix:
        return []
    destinations = set(map(plan.destination, plan.databases))
    return [alias for alias, database in target.aliases().items() if database in destinations]


@contextmanager
def invalidating_tags(written_aliases: Iterable[str], warnings: list[str]) -> Iterator[None]:
    """Call :func:`invalidate_tags` after the block, also if it fails, since an error undoes no write."""
    try:
        yield
    finally:
        warnings += invalidate_tags(written_aliases)


def invalidate_tags(written_aliases: Iterable[str]) -> list[str]:
    """Invalidate all tags of all caches, if a tracked or registered model lives in one of these aliases.

    Returns a warning for each cache in which that has failed.
    """
    watched_aliases = {model._meta.using for model in defined_models() if has_tags(model._meta.label_lower)}
    if watched_aliases.isdisjoint(written_aliases):
        return []
    warnings = []
    for alias in keyspace_aliases():
        try:
            if alias_config(alias).evictable:
                _delete_tag_records(target_from({"using": alias}))
        except UnusedStore:
            continue
        except (KeyspaceError, CommandError) as error:
            warnings.append(
                f"The cache {alias!r} may still show the former objects. Run keyspace_clear --alias {alias}. {error}"
            )
    return warnings


def _delete_tag_records(cache: Target) -> None:
    records_max = cache.record_counts()[cache.database]
    cache.delete_in_bulk(records_max, "prune", cache.database, RESERVED_PREFIX)
