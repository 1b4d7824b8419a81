"""What copies and restores do with the mark by which a site recognizes its store: see ``backend/pairing/rules.py``."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from django.conf import settings

from django_keyspace.backend.aliases import pairing_of
from django_keyspace.operations.steps import run_steps
from django_keyspace.store.files.folder import Folder
from django_keyspace.store.files.open_elsewhere import is_present
from django_keyspace.store.records.store_mark import Mark, Origin, change_mark, read_mark
from django_keyspace.tools.targets import Target
from django_keyspace.tools.transfer.copy_plan import CopyPlan


def mark_restored(restored: Target) -> None:
    """Let the durable databases of a backup without an id pass for the site's. It may be older than the site's row in SQL."""
    status = restored.status()
    counts = zip(status["kept_records_by_database"], status["model_records_by_database"], strict=True)
    for database, durable_counts in enumerate(counts):
        if any(durable_counts):
            _change(restored, database, lambda mark: replace(mark, is_restored=mark.store_id is None))


def pass_on_ids(source: Target, target: Target, plan: CopyPlan) -> None:
    """Give the ids of wholly copied databases to those of the target that have none. Call this after the copy."""
    if plan.prefix:
        return
    for database in plan.databases:
        source_mark = _read(source, database)
        if source_mark.store_id is not None or source_mark.is_restored:
            _change(target, plan.destination(database), partial(_with_id, source_mark=source_mark))


def _with_id(mark: Mark, source_mark: Mark) -> Mark:
    if mark.store_id is not None:
        return mark
    return replace(mark, store_id=source_mark.store_id, is_restored=source_mark.is_restored)


def is_unused_folder(source: Target) -> bool:
    """Return whether the source is a folder that no process has open. Call this before its first operation."""
    return source.store is not None and not is_present(source.store.path)


def announce_move(source: Target, target: Target, plan: CopyPlan) -> None:
    """Make the site's first write to a copy retire the folder that it came from. Call this after copying an unused one."""
    if source.store is None or plan.prefix or settings.DEBUG:
        return
    folder = source.store.path
    folder_id = Folder(folder).refresh().store_id
    for database in plan.databases:
        if sites := _moving_sites(source, target, plan, database):
            origin = Origin(folder, folder_id, database, sites)
            _change(target, plan.destination(database), partial(replace, origin=origin))


def _moving_sites(source: Target, target: Target, plan: CopyPlan, database: int) -> list[str]:
    """Return the digests of the sites whose own database a copy has read."""
    sites = _sites_in(source, database)
    # LOCATION may have been changed first. Only the mark then tells the site's former folder from that of another site.
    # A copy that keeps existing records merely brings some back, as from an unpacked backup.
    if not plan.keeps_existing and (new_sites := _sites_in(target, plan.destination(database))):
        sites |= new_sites.intersection(_read(source, database).sites)
    return sorted(sites)


def _sites_in(store: Target, database: int) -> set[str]:
    pairings = [pairing_of(alias) for alias, number in store.aliases().items() if number == database]
    return {pairing.site.digest for pairing in pairings if pairing and pairing.site}


def _read(store: Target, database: int) -> Mark:
    return run_steps(read_mark(database), lambda call: store.engine.execute(*call))


def _change(store: Target, database: int, change: Callable[[Mark], Mark]) -> None:
    run_steps(change_mark(database, change), lambda call: store.engine.execute(*call))
