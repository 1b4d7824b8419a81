"""``manage.py keyspace_slowlog``: the latest slow calls."""

from argparse import ArgumentParser
from datetime import UTC, datetime
from typing import Any, Final

from django.core.management.base import CommandError

from django_keyspace.kv.upkeep.key_labels import model_key_label
from django_keyspace.management.base import KeyspaceCommand, Options
from django_keyspace.store.stats.slow_calls import SLOW_S
from django_keyspace.tools.output.tables import plain, table
from django_keyspace.tools.targets import add_target_arguments, target_from
from django_keyspace.tools.top import slow_calls

HEADS: Final = ("when (UTC)", "ms", "operation", "keys", "client", "node")


class Command(KeyspaceCommand):
    """Asks each node for its slow calls."""

    help = (
        f"Show the latest calls that took {SLOW_S * 1000:.0f} ms or more, with their time, duration, operation, "
        "keys and client. Values are not logged. "
        "A node keeps 128 calls, and times only one in 64 simple reads with get. A folder keeps a few hundred calls, "
        "and does not time such reads."
    )
    example = "keyspace_slowlog --limit 10"

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        add_target_arguments(parser)
        parser.add_argument("--limit", type=int, default=20, metavar="N", help="Maximum number of calls (default: 20).")

    def run(self, options: Options) -> None:
        """Fetch the slow calls, and print the latest first."""
        if options["limit"] < 1:
            raise CommandError("--limit must be at least 1.")
        target = target_from(options)
        calls, node_warnings = slow_calls(target)
        calls = calls[: options["limit"]]
        if options["json"]:
            self.write_json(calls)
        elif calls:
            self.write_lines(table(HEADS, [_call_row(call) for call in calls]))
        else:
            self.stdout.write(f"No call took {SLOW_S * 1000:.0f} ms or more.")
        for warning in node_warnings:
            self.stderr.write(f"! {plain(warning)}", self.style.WARNING)


def _call_row(call: dict[str, Any]) -> list[str]:
    """Return the table cells of a slow call. The log holds only the first of a call's keys, and their total number."""
    keys = " ".join(model_key_label(key) or key for key in call["keys"])
    omitted_count = call["keys_in_all"] - len(call["keys"])
    return [
        f"{datetime.fromtimestamp(call['at_s'], UTC):%Y-%m-%d %H:%M:%S}",
        f"{call['seconds'] * 1000:,.0f}",
        call["operation"],
        f"{keys} and {omitted_count:,} more" if omitted_count else keys or "-",
        call["client"],
        call["node"],
    ]
