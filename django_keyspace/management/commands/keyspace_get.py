"""``manage.py keyspace_get``: one record, with its type, size and time left."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.management.keys import add_database_argument, keys_from
from django_keyspace.management.output.tables import plain
from django_keyspace.management.targets import add_target_arguments


class Command(BaseCommand):
    """Reads one key."""

    help = (
        "Show a record's type, size, expiry and value. With --location, give the key as it is stored, such as "
        ":1:news. Exits with code 1 if the key does not exist."
    )
    requires_system_checks = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        add_target_arguments(parser, "keyspace_get news:1")
        parser.add_argument("key", metavar="KEY")
        add_database_argument(parser)
        parser.add_argument("--json", action="store_true", help="Print the result as JSON.")

    def handle(self, *args: Any, **options: Any) -> None:
        """Read, and show."""
        key = options["key"]
        try:
            found = keys_from(options).get(key)
        except KeyspaceError as error:
            raise CommandError(str(error)) from error
        if found is None:
            raise CommandError(f"There is no key {key!r}.")
        if options["json"]:
            self.stdout.write(json.dumps({"key": key, **found.as_json()}, indent=2))
            return
        self.stdout.write(f"{plain(key)}: {found.summary}")
        lines = found.value.split("\n") if isinstance(found.value, str) else [found.text()]
        for line in lines:
            self.stdout.write(plain(line))
