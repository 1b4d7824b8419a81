"""What ``keyspace_backup`` and ``keyspace_restore`` do with a continuous backup."""

import math
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, Final

from django.core.management.base import CommandError

from django_keyspace.management.base import KeyspaceCommand, Options
from django_keyspace.management.own_store import own_target_from
from django_keyspace.store import clock
from django_keyspace.tools.archive.follower import Follower
from django_keyspace.tools.archive.restoring import Timeline, backup_of
from django_keyspace.tools.output.progress import Progress
from django_keyspace.tools.output.tables import counted, duration, plain

KEEP_DAYS_DEFAULT: Final = 7
_DAY_MS: Final = 86_400_000
_PERIODS_SHOWN: Final = 20


def follow(command: KeyspaceCommand, options: Options) -> None:
    """Archive a store until SIGTERM or Ctrl-C, for ``keyspace_backup --follow``."""
    for flag in ("all", "stale", "json"):
        if options[flag]:
            advice = " Run one follower for each durable store." if flag == "all" else ""
            raise CommandError(f"--follow cannot be combined with --{flag}.{advice}")
    keep_days = KEEP_DAYS_DEFAULT if options["keep_days"] is None else options["keep_days"]
    if not 0 < keep_days < math.inf:
        raise CommandError("--keep-days must be a number above 0, such as 30 or 0.5.")

    # The output may go to a file on the disk that is full.
    def inform(sentence: str) -> None:
        if options["verbosity"]:
            with suppress(OSError):
                command.stdout.write(plain(sentence))
                command.stdout.flush()

    def warn(sentence: str) -> None:
        with suppress(OSError):
            command.stderr.write(plain(sentence), command.style.WARNING)

    keep_ms = round(keep_days * _DAY_MS)
    open_target = partial(own_target_from, options)
    follower = Follower(open_target, options["to"], keep_ms, member=options["node"], inform=inform, warn=warn)
    with _stopping_on_signals(follower):
        follower.run()


@contextmanager
def _stopping_on_signals(follower: Follower) -> Iterator[None]:
    """Let the first SIGTERM or Ctrl-C stop the follower after a last round. A second one acts as usual."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def restore_handlers() -> None:
        for number, handler in earlier_handlers.items():
            signal.signal(number, handler)

    def stop(*_: object) -> None:
        restore_handlers()
        follower.stop()

    earlier_handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    for number in earlier_handlers:
        signal.signal(number, stop)
    try:
        yield
    finally:
        restore_handlers()


def _progress(command: KeyspaceCommand, options: Options, verb: str, total: int | None = None) -> Progress:
    return Progress(command.stderr, verb, "bytes", total=total, quiet=options["json"] or not options["verbosity"])


def check(command: KeyspaceCommand, options: Options) -> tuple[str, dict[str, Any]]:
    """Verify a whole archive, or with ``--until`` what one point needs. Return the text, and the result for ``--json``."""
    folder = options["file"]
    timeline = Timeline(folder)
    if options["until"] is not None:
        with _progress(command, options, "Verified") as progress:
            point_time = timeline.format(timeline.choose(options["until"], progress.advance).point.time_ms)
        return f"{folder} is intact up to its point of {point_time}.", {"archive": folder, "point": point_time}
    with _progress(command, options, "Verified") as progress:
        survey = timeline.archive.survey(progress.advance)
    periods = [(timeline.format(first_ms), timeline.format(last_ms)) for first_ms, last_ms in survey.periods]
    lines = [f"  {first} to {last}" for first, last in periods[-_PERIODS_SHOWN:]]
    if len(periods) > _PERIODS_SHOWN:
        lines.insert(0, f"  {counted(len(periods) - _PERIODS_SHOWN, 'earlier period')}, from {periods[0][0]}")
    if survey.problems:
        heading = ["These times can still be restored:"] if lines else []
        raise CommandError("\n".join([*map(timeline.explain, survey.problems), *heading, *lines]))
    age_ms = max(clock.wall_ms() - survey.periods[-1][1], 0)
    gaps = f", with {counted(len(periods) - 1, 'gap')}" if len(periods) > 1 else ""
    sentence = (
        f"{folder} is intact. It has {counted(survey.point_count, 'point')}, and the last is {duration(age_ms)} old. "
        f"It covers these times{gaps}:"
    )
    result = {
        "archive": folder,
        "points": survey.point_count,
        "periods": periods,
        "lag_seconds": age_ms / 1000,
        "aliases": timeline.latest.origin.aliases,
    }
    return "\n".join([sentence, *lines]), result


@contextmanager
def point_as_backup(command: KeyspaceCommand, options: Options) -> Iterator[Options]:
    """Yield the options of a restore, with a temporary backup of the chosen point in place of the archive.

    They also have that point's time, as ``point``.
    """
    timeline = Timeline(options["file"])
    with _progress(command, options, "Verified") as progress:
        position = timeline.choose(options["until"], progress.advance)
    point_time = timeline.format(position.point.time_ms)
    if options["verbosity"] and not options["json"]:
        command.stdout.write(f"Using the point of {point_time} in {options['file']}.")
    replayed = _progress(command, options, "Replayed", progress.done)
    written = _progress(command, options, "Prepared")
    with ExitStack() as stack:
        with replayed, written:
            path = stack.enter_context(backup_of(timeline.archive, position, replayed.advance, written.advance))
        # --all takes a folder of backups.
        yield options | {"file": os.path.dirname(path) if options["all"] else path, "point": point_time}
