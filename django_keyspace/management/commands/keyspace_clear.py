"""``manage.py keyspace_clear``: empty a database."""

from __future__ import annotations

import json
from argparse import ArgumentParser

from django.core.management.base import CommandError

from django_keyspace.management.base import KeyspaceCommand, Options
from django_keyspace.management.keys import add_database_argument, keys_from
from django_keyspace.management.output.confirmation import add_yes_argument, confirm
from django_keyspace.management.output.tables import counted
from django_keyspace.management.targets import add_target_arguments
from django_keyspace.store.records.tag_records import RESERVED_PREFIX


class Command(KeyspaceCommand):
    """Deletes what a database holds."""

    help = "Delete the evictable records of a database, after confirmation. Model instances are never deleted."
    example = "keyspace_clear --alias default"

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        add_target_arguments(parser)
        add_database_argument(parser)
        parser.add_argument("--everything", action="store_true", help="Also delete non-evictable records.")
        add_yes_argument(parser)

    def run(self, options: Options) -> None:
        """Confirm, clear, and print the count."""
        keys = keys_from(options)
        is_named = (options["using"] or options["location"]) and keys.target.names_database
        if options["database"] is None and not is_named:
            raise CommandError("Name what to clear with --alias or --database. Nothing was changed.")
        if warning := keys.database_warning():
            self.stderr.write(warning, self.style.WARNING)
        database = keys.database
        figures = keys.target.status()
        kept = 0 if options["everything"] else figures["kept_records_by_database"][database]
        number = max(figures["records_by_database"][database] - kept, 0)
        deleted = 0
        if number or keys.count_stored(RESERVED_PREFIX):
            aliases = [alias for alias, used in keys.target.aliases().items() if used == database]
            users = f" These aliases use it: {', '.join(aliases)}." if aliases else ""
            stay = (
                f" {counted(kept, 'record')} that cannot be evicted will stay, unless you add --everything."
                if kept
                else ""
            )
            what = f"{counted(number, 'record')} of database {database} of {keys.target.name} will be deleted.{users}{stay}"
            confirm(what, yes=options["yes"])
            reserved = keys.count_stored(RESERVED_PREFIX)
            deleted = max(keys.target.delete_in_bulk(number, "clear", database, options["everything"]) - reserved, 0)
        if options["json"]:
            self.stdout.write(json.dumps({"deleted": deleted}))
            return
        self.stdout.write(f"{counted(deleted, 'record')} deleted.")
        if not deleted and kept:
            self.write_hint(f"To delete the {counted(kept, 'non-evictable record')}, add --everything.", options)
        if not deleted and (hint := keys.models_hint()):
            self.write_hint(hint, options)
