"""Tells how far an archive lags behind its store, for the health check and the metrics."""

from typing import Final

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.store import clock
from django_keyspace.tools.archive.history import Archive
from django_keyspace.tools.cluster.health import Health, Verdict
from django_keyspace.tools.output.tables import duration

LAG_S_MAX: Final = 60
"""An idle store gets a point every ten seconds, and a restart or a failover of the follower takes a while."""


def lag_s(folder: str) -> float:
    """Return the age of an archive's last point in seconds. Raises KeyspaceError if it has none."""
    point = Archive(folder).latest().point
    return max(clock.wall_ms() - point.time_ms, 0) / 1000


def health_of_archive(folder: str) -> Verdict:
    """Return a warning unless an archive is up to date."""
    try:
        seconds = lag_s(folder)
    except KeyspaceError as error:
        return Verdict(Health.WARNING, str(error))
    sentence = f"The last point of the archive {folder} is {duration(round(seconds * 1000))} old."
    if seconds <= LAG_S_MAX:
        return Verdict(Health.OK, sentence)
    return Verdict(Health.WARNING, f"{sentence} Check that keyspace_backup --follow runs, and read its log.")
