"""``manage.py keyspace_slowlog``: the latest slow calls."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from datetime import UTC, datetime
from typing import Any, Final

from django.core.management.base import BaseCommand, CommandError

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.management.cluster.node_reports import ask_reports
from django_keyspace.management.output.tables import plain, table
from django_keyspace.management.targets import Target, add_target_arguments, target_from
from django_keyspace.store.stats.slow_calls import SLOW_S, read_folder

HEADS: Final = ("when (UTC)", "ms", "operation", "keys", "client", "node")


class Command(BaseCommand):
    """Asks each node for its slow calls."""

    help = (
        f"Show the latest calls that took {SLOW_S * 1000:.0f} ms or more, with their time, duration, operation, "
        "keys and client. Values are not logged."
    )
    requires_system_checks = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        add_target_arguments(parser, "keyspace_slowlog --limit 10")
        parser.add_argument("--limit", type=int, default=20, metavar="N", help="Maximum number of calls (default: 20).")
        parser.add_argument("--json", action="store_true", help="Print the result as JSON.")

    def handle(self, *args: Any, **options: Any) -> None:
        """Ask, and show the latest first."""
        if options["limit"] < 1:
            raise CommandError("--limit must be at least 1.")
        target = target_from(options)
        try:
            calls, silent = slow_calls(target)
        except KeyspaceError as error:
            raise CommandError(str(error)) from error
        calls = calls[: options["limit"]]
        if options["json"]:
            self.stdout.write(json.dumps(calls, indent=2))
        elif calls:
            for line in table(HEADS, [_row(call) for call in calls]):
                self.stdout.write(line)
        else:
            self.stdout.write(f"No call took {SLOW_S * 1000:.0f} ms or more.")
        for sentence in silent:
            self.stderr.write(f"! {plain(sentence)}", self.style.WARNING)


def slow_calls(target: Target) -> tuple[list[dict[str, Any]], list[str]]:
    """The slow calls of a place, the latest first, and sentences about nodes that told none.

    Raises:
        KeyspaceError: no node reports.
    """
    if target.place is None:
        return [{**call, "node": "-"} for call in read_folder(target.name)], []
    reports, silent = ask_reports(target.place, "slow_calls")
    calls = [{**call, "node": node} for node, report in reports.items() for call in report]
    for call in calls:
        call["keys"] = [key.decode(errors="surrogateescape") for key in call["keys"]]
    return sorted(calls, key=lambda call: -float(call["at_s"])), silent


def _row(call: dict[str, Any]) -> list[str]:
    keys = " ".join(call["keys"])
    more = call["keys_in_all"] - len(call["keys"])
    return [
        f"{datetime.fromtimestamp(call['at_s'], UTC):%Y-%m-%d %H:%M:%S}",
        f"{call['seconds'] * 1000:,.0f}",
        call["operation"],
        f"{keys} and {more:,} more" if more else keys or "-",
        call["client"],
        call["node"],
    ]
