"""``manage.py keyspace_top``: what a store holds by prefix, which prefixes miss, and which keys are used most."""

from argparse import ArgumentParser
from typing import Any, Final

from django.core.management.base import CommandError

from django_keyspace.kv.upkeep.key_labels import model_key_label
from django_keyspace.management.base import KeyspaceCommand, Options
from django_keyspace.tools.output.tables import plain, size, table
from django_keyspace.tools.targets import add_target_arguments, target_from
from django_keyspace.tools.top import Top, measure_top, window_of

HEADS: Final = ("db", "prefix", "keys", "bytes", "largest", "of key", "reads/s", "writes/s")
MISS_HEADS: Final = ("db", "prefix", "keys", "reads/s", "misses/s", "hit ratio")
KEY_HEADS: Final = ("db", "key", "reads/s", "writes/s")
KEY_CHARACTERS: Final = 48


class Command(KeyspaceCommand):
    """Surveys a store in short steps, and counts its calls for a short time."""

    help = (
        "Show the size, call rate and misses of each key prefix, the most used keys, the hit ratio and evictions. "
        "Scanning a million records takes seconds and blocks nothing. On a folder, the command takes two seconds "
        "longer.\n\n"
        "A prefix consists of KEY_PREFIX, the version and the key up to its first colon. For example, news:7:title "
        "counts under :1:news:, and a key without a colon under :1:. Sessions, cached pages and fragments are "
        "grouped by kind, and model instances by model.\n\n"
        "Calls are counted only while the command runs. A node does not see local reads. Each process reports "
        "the reads from its memory five times a second."
    )
    example = "keyspace_top --seconds 5 --limit 10"
    json_help = "Print up to 1,000 prefixes and keys as JSON."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        add_target_arguments(parser)
        flag = parser.add_argument
        flag(
            "--seconds",
            type=float,
            default=2.0,
            metavar="S",
            help="Seconds to count calls for, at most 60 (default: 2).",
        )
        flag("--limit", type=int, default=10, metavar="N", help="Number of prefixes and keys to show (default: 10).")

    def run(self, options: Options) -> None:
        """Measure the store for ``--seconds``, and print the report, with a warning for each node that did not report."""
        limit = options["limit"]
        window_ms = window_of(options["seconds"])
        if limit < 1:
            raise CommandError("--limit must be at least 1.")
        target = target_from(options)
        top = measure_top(target, window_ms)
        if options["json"]:
            self.write_json(top.as_json())
        else:
            self.write_lines(lines_of(top, limit))
        for warning in top.silent:
            self.stderr.write(f"! {plain(warning)}", self.style.WARNING)


def lines_of(top: Top, limit: int) -> list[str]:
    """Return the summary, and tables of the largest prefixes, the prefixes with most misses, and the most used keys.

    Each table has at most ``limit`` rows, and an empty one is left out. A *group* holds the statistics of one prefix.
    """
    lines = [top.summary]
    largest_groups = top.largest[:limit]
    if largest_groups:
        rows = [
            [
                str(group["database"]),
                group["prefix"] or "(none)",
                f"{group['keys']:,}",
                size(group["bytes"]),
                size(group["largest_bytes"]),
                _key_label(group["largest_key"]),
                _format_rate(group["reads_per_s"]),
                _format_rate(group["writes_per_s"]),
            ]
            for group in largest_groups
        ]
        lines += ["", *table(HEADS, rows)]
    if groups_with_misses := top.missing[:limit]:
        rows = [
            [
                str(group["database"]),
                _key_label(group["prefix"]) or "(none)",
                f"{group['keys']:,}",
                _format_rate(group["reads_per_s"]),
                _format_rate(group["misses_per_s"]),
                f"{group['hit_ratio']:.1%}",
            ]
            for group in groups_with_misses
        ]
        lines += ["", *table(MISS_HEADS, rows)]
    busiest_keys = top.keys[:limit]
    if busiest_keys:
        rows = [_key_row(key) for key in busiest_keys]
        lines += ["", *table(KEY_HEADS, rows)]
    return lines


def _key_row(key: dict[str, Any]) -> list[str]:
    reads = _format_rate(key["reads_per_s"])
    writes = _format_rate(key["writes_per_s"])
    return [str(key["database"]), _key_label(key["key"]), reads, writes]


def _key_label(key: str) -> str:
    key = model_key_label(key) or key
    return key if len(key) <= KEY_CHARACTERS else f"{key[:KEY_CHARACTERS]}..."


def _format_rate(calls_per_s: float | None) -> str:
    return "-" if calls_per_s is None else f"{calls_per_s:,.1f}"
