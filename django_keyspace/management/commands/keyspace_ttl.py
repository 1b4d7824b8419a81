"""``manage.py keyspace_ttl``: how long a key still lives, and a way to change that."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.management.keys import add_database_argument, keys_from
from django_keyspace.management.output.tables import duration, plain
from django_keyspace.management.targets import add_target_arguments


class Command(BaseCommand):
    """Reads, or changes, the timeout of one key."""

    help = "Show or change when a key expires. Exits with code 1 if the key does not exist."
    requires_system_checks = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        add_target_arguments(parser, "keyspace_ttl news:1 --set 3600")
        parser.add_argument("key", metavar="KEY")
        change = parser.add_mutually_exclusive_group()
        change.add_argument("--set", type=float, metavar="SECONDS", help="Expire the key this many seconds from now.")
        change.add_argument("--persist", action="store_true", help="Remove the expiry.")
        add_database_argument(parser)
        parser.add_argument(
            "--json", action="store_true", help="Print JSON: the milliseconds left, or null if the key never expires."
        )

    def handle(self, *args: Any, **options: Any) -> None:
        """Change it if asked to, and show it."""
        key, seconds = options["key"], options["set"]
        if seconds is not None and not 0 < seconds < 10**11:
            raise CommandError(f"--set must be a positive number of seconds, not {seconds}. Nothing was changed.")
        try:
            keys = keys_from(options)
            do, stored = keys.target.engine.execute, keys.stored(key)
            if seconds is not None or options["persist"]:
                do("touch", keys.database, stored, None if seconds is None else max(round(seconds * 1000), 1))
            left_ms = do("ttl", keys.database, stored)
        except KeyspaceError as error:
            raise CommandError(str(error)) from error
        if left_ms is None:
            raise CommandError(f"There is no key {key!r}.")
        if options["json"]:
            self.stdout.write(json.dumps({"key": key, "expires_ms": None if left_ms < 0 else left_ms}, indent=2))
        else:
            self.stdout.write(f"{plain(key)} {'never expires' if left_ms < 0 else f'expires in {duration(left_ms)}'}.")
