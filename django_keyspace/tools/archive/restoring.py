"""Chooses a point of an archive, and turns it into an ordinary backup, which every mode of a restore accepts."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, tzinfo

from django_keyspace import __version__
from django_keyspace._platform import replace_file
from django_keyspace.exceptions import ConfigurationError, DamagedSnapshot, InvalidArgument
from django_keyspace.store import StoreOptions, clock, forget_store, open_store
from django_keyspace.store.stores.mirror import Mirror
from django_keyspace.tools.archive.history import COVERED_MS, Advance, Archive, BrokenChain, Position
from django_keyspace.tools.archive.times import format_time, parse_time, site_time_zone, zone_named
from django_keyspace.tools.transfer.backup import FolderSource
from django_keyspace.tools.transfer.backup_file import SUFFIX, BackupWriter, Description
from django_keyspace.tools.transfer.scratch import needing_room, scratch_folder


class Timeline:
    """An archive as an operator sees it, with times in the site's time zone.

    Raises:
        KeyspaceError: the folder is no archive, or none of its files can be read.
    """

    def __init__(self, folder: str) -> None:
        self.archive = Archive(folder)
        self.latest = self.archive.latest()
        # On a host without the site, times are still those of the site that was backed up.
        self._zone: tzinfo | None = zone_named(site_time_zone() or self.latest.origin.time_zone)

    def format(self, time_ms: int) -> str:
        """Return a time as ``--until`` accepts it."""
        return format_time(time_ms, self._zone)

    def explain(self, error: BrokenChain) -> str:
        """Return a message about damage that names the last point before it."""
        if error.last_good is not None:
            last_time = self.format(error.last_good.point.time_ms)
            return f'{error} The last good point before that needs --until "{last_time}".'
        if len(self.archive.bases) > 1:
            return f"{error} Move it out of the archive to restore from an earlier base, if there is one."
        return f"{error} Use another copy of the archive."

    def choose(self, until: str | None, advance: Advance) -> Position:
        """Return the last point up to a time as typed, or the very last one. The files that lead to it are verified.

        Raises:
            ConfigurationError: the time is invalid or ambiguous, or the archive does not cover it.
            DamagedSnapshot: damage hides the point.
        """
        last_ms = self.latest.point.time_ms
        first_ms = self.archive.first_ms() or last_ms
        available = f"{self.archive.folder} covers {self.format(first_ms)} to {self.format(last_ms)}."
        try:
            until_ms = None
            if until is not None:
                until_ms = parse_time(until, self._zone, clock.wall_ms(), first_ms, last_ms + COVERED_MS)
            position, next_point = self.archive.find(until_ms, advance)
        except InvalidArgument as error:
            raise ConfigurationError(f"{error} {available} Nothing was changed.") from error
        except BrokenChain as error:
            raise DamagedSnapshot(f"{self.explain(error)} Nothing was changed.") from error
        if position is None:
            raise ConfigurationError(f'"{until}" is before the first point. {available} Nothing was changed.')
        if until_ms is None or until_ms - position.point.time_ms <= COVERED_MS:
            return position
        if next_point is None:
            raise ConfigurationError(
                f'"{until}" is after the last point. {available} Nothing was changed. For the last point, leave out --until.'
            )
        before, after = self.format(position.point.time_ms), self.format(next_point.time_ms)
        raise ConfigurationError(
            f'"{until}" is in a gap, in which the store was not followed. {available} Nothing was changed. For the last '
            f'point before the gap, use --until "{before}". The next one is at {after}.'
        )


@contextmanager
def backup_of(archive: Archive, position: Position, on_read: Advance, on_write: Advance) -> Iterator[str]:
    """Yield a temporary backup file with a point of an archive. It is the only backup in its folder.

    ``on_read`` gets the progress through the archive, and ``on_write`` that of building the backup.
    """
    moment = datetime.fromtimestamp(position.point.time_ms / 1000, UTC)
    with scratch_folder() as folder:
        path = os.path.join(folder, f"{moment:%Y-%m-%dT%H%M%SZ}{SUFFIX}")
        with needing_room(folder, f"restore {archive.folder}"), scratch_folder(folder) as store_folder:
            options = StoreOptions(durability="none", databases=position.origin.databases, max_bytes=2**62)
            store = open_store(store_folder, options)
            try:
                with closing(Mirror()) as mirror:
                    archive.replay(position, mirror, on_read)
                    mirror.fill(store, position.point.revision, position.point.log_ms, on_write)
                _write_backup(FolderSource(store), path, _description_of(position, moment), on_write)
            finally:
                forget_store(store)
        yield path


def _description_of(position: Position, moment: datetime) -> Description:
    origin = position.origin
    return Description(
        release=__version__,
        source=origin.source,
        made_at=moment.isoformat(timespec="seconds"),
        database=origin.database,
        aliases=origin.aliases,
        store_id=origin.store_id,
        location_id=origin.location_id,
    )


def _write_backup(source: FolderSource, path: str, description: Description, advance: Advance) -> None:
    with ExitStack() as on_error:
        with source.copy() as (metadata, chunks):
            content = {name: metadata[name] for name in Description.__dataclass_fields__ if name in metadata}
            del content["store_id"]  # that of the temporary store
            writer = BackupWriter(path, replace(description, **content))
            on_error.callback(writer.abort)
            for chunk in chunks:
                writer.write(chunk)
                advance(len(chunk))
        outcome = writer.finish()
        on_error.pop_all()
    # A backup of damaged records gets another name. The restore reports them itself.
    replace_file(outcome.path, path)
