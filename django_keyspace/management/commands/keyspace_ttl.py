"""``manage.py keyspace_ttl``: shows or changes the time until a key expires."""

from argparse import ArgumentParser

from django.core.management.base import CommandError

from django_keyspace.management.base import KeyspaceCommand, Options
from django_keyspace.tools.output.tables import duration, plain
from django_keyspace.tools.records.keys import add_database_argument, keys_from
from django_keyspace.tools.targets import add_target_arguments


class Command(KeyspaceCommand):
    """Reads, or changes, the timeout of one key."""

    help = "Show or change when a key expires. Exits with code 1 if the key does not exist."
    example = "keyspace_ttl news:1 --set 3600"
    json_help = "Print JSON: the milliseconds left, or null if the key never expires."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        add_target_arguments(parser)
        parser.add_argument("key", metavar="KEY", help="The key. With --location, as it is stored, such as :1:news.")
        change = parser.add_mutually_exclusive_group()
        change.add_argument("--set", type=float, metavar="SECONDS", help="Expire the key this many seconds from now.")
        change.add_argument("--persist", action="store_true", help="Remove the expiry.")
        add_database_argument(parser)

    def run(self, options: Options) -> None:
        """Change the key's expiry if asked to, and print the time that is left."""
        key = options["key"]
        seconds = options["set"]
        if seconds is not None and not 0 < seconds < 10**11:
            raise CommandError(f"--set must be a positive number of seconds, not {seconds}. Nothing was changed.")
        keys = keys_from(options)
        execute = keys.target.engine.execute
        stored_key = keys.stored(key)
        if seconds is not None or options["persist"]:
            execute("touch", keys.database, stored_key, None if seconds is None else max(round(seconds * 1000), 1))
        # The result is None for a missing key, and negative for a key that never expires.
        left_ms = execute("ttl", keys.database, stored_key)
        if left_ms is None:
            raise CommandError(f"There is no key {key!r}. {keys.spelling_hint(key)}".rstrip())
        if options["json"]:
            self.write_json({"key": key, "expires_ms": None if left_ms < 0 else left_ms})
        else:
            self.stdout.write(f"{plain(key)} {'never expires' if left_ms < 0 else f'expires in {duration(left_ms)}'}.")
