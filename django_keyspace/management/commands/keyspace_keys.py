"""``manage.py keyspace_keys``: lists keys in order, with their records."""

import json
from argparse import ArgumentParser
from itertools import islice
from typing import Any, Final

from django.core.management.base import CommandError

from django_keyspace.management.base import KeyspaceCommand, Options
from django_keyspace.tools.output.tables import csv_line, size, table
from django_keyspace.tools.records.keys import Row, add_database_argument, keys_from
from django_keyspace.tools.targets import add_target_arguments

HEADS: Final = ("key", "type", "size", "expires", "value")
ROWS_DEFAULT: Final = 100
VALUE_CHARACTERS_MAX: Final = 60


class Command(KeyspaceCommand):
    """Lists keys."""

    help = (
        "List the keys with a prefix in byte order, with their type, size, expiry and the start of the value. Control "
        "characters are escaped. For model instances, use keyspace_dump_models."
    )
    example = "keyspace_keys news: --limit 20"
    json_help = None

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        add_target_arguments(parser)
        flag = parser.add_argument
        flag(
            "prefix",
            metavar="PREFIX",
            nargs="?",
            default="",
            help="A literal prefix, without wildcards (default: all keys).",
        )
        flag(
            "--limit",
            type=int,
            metavar="N",
            default=ROWS_DEFAULT,
            help=f"Maximum number of keys, or 0 for all (default: {ROWS_DEFAULT}).",
        )
        add_database_argument(parser)
        output_format = parser.add_mutually_exclusive_group()
        output_format.add_argument(
            "--json", action="store_true", help="Print one JSON object per line, with complete values."
        )
        output_format.add_argument(
            "--csv",
            action="store_true",
            help="Print CSV, with complete values. Text that looks like a formula gets a leading apostrophe.",
        )

    def run(self, options: Options) -> None:
        """Print the keys up to the limit. After a table, also say if there are more keys, or model instances."""
        limit = options["limit"]
        if limit < 0:
            raise CommandError("--limit must be positive, or 0 for all keys.")
        keys = keys_from(options)
        # There is a hint if the prefix was typed in its stored form, with the alias's own prefix and version.
        hint = keys.spelling_hint(options["prefix"])
        if hint and not keys.count(options["prefix"]):
            self.stderr.write(hint, str)
        rows = keys.rows(options["prefix"])
        self._print_rows(islice(rows, limit or None), options)
        if options["json"] or options["csv"]:
            return
        # write_hint() prints only on a terminal. If the list is empty, the hint about models is printed anywhere.
        if not options["prefix"] and (hint := keys.models_hint()):
            if options["verbosity"] and next(keys.rows(""), None) is None:  # the store would seem empty
                self.stderr.write(hint, str)
            else:
                self.write_hint(hint, options)
        # islice() has left any further rows in the iterator.
        if limit and next(rows, None) is not None:
            self.stderr.write("There are more keys. Use --limit 0 to list all.", str)

    def _print_rows(self, rows: Any, options: Options) -> None:
        """Print the rows as JSON lines, as CSV or as a table. ``row.shown`` is the key's record, decoded for display."""
        if options["json"]:
            for row in rows:
                self.stdout.write(json.dumps({"key": row.key, **row.shown.as_json()}))
        elif options["csv"]:
            self.stdout.write(csv_line(HEADS))
            for row in rows:
                cells = [row.key, row.shown.kind, str(row.shown.size_bytes), _expires_s(row), row.shown.text()]
                self.stdout.write(csv_line(cells))
        else:
            table_rows = [
                [
                    row.key,
                    row.shown.kind,
                    size(row.shown.size_bytes),
                    row.shown.left,
                    row.shown.text(VALUE_CHARACTERS_MAX),
                ]
                for row in rows
            ]
            self.write_lines(table(HEADS, table_rows))


def _expires_s(row: Row) -> str:
    """Return the seconds until expiry, for CSV output."""
    return "" if row.shown.expires_ms is None else f"{row.shown.expires_ms / 1000:.0f}"
