"""``manage.py keyspace_count``: how many keys begin with a prefix."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.management.keys import add_database_argument, keys_from
from django_keyspace.management.targets import add_target_arguments


class Command(BaseCommand):
    """Counts keys."""

    help = "Print the number of keys with a prefix, or of all keys in the database."
    requires_system_checks = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        add_target_arguments(parser, "keyspace_count news:")
        parser.add_argument("prefix", metavar="PREFIX", nargs="?", default="")
        add_database_argument(parser)
        parser.add_argument("--json", action="store_true", help="Print the result as JSON.")

    def handle(self, *args: Any, **options: Any) -> None:
        """Count."""
        try:
            number = keys_from(options).count(options["prefix"])
        except KeyspaceError as error:
            raise CommandError(str(error)) from error
        self.stdout.write(json.dumps({"prefix": options["prefix"], "keys": number}) if options["json"] else str(number))
