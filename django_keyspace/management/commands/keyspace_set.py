"""``manage.py keyspace_set``: store one value."""

from argparse import ArgumentParser

from django.core.management.base import CommandError

from django_keyspace.management.base import KeyspaceCommand, Options
from django_keyspace.management.confirmation import add_yes_argument, confirm
from django_keyspace.tools.output.tables import plain
from django_keyspace.tools.records.keys import TYPES, add_database_argument, keys_from
from django_keyspace.tools.targets import add_target_arguments


class Command(KeyspaceCommand):
    """Writes one key."""

    help = (
        "Store a value as the site would, asking before it replaces one. With --location, give the key as it is "
        "stored; the record is then never evicted."
    )
    example = "keyspace_set maintenance on --timeout 600"

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        add_target_arguments(parser)
        flag = parser.add_argument
        flag("key", metavar="KEY", help="The key. With --location, as it is stored, such as :1:news.")
        flag("value", metavar="VALUE", help="The value, converted as --type says.")
        flag("--type", choices=sorted(TYPES), default="text", help="Type of the value (default: text).")
        flag("--timeout", type=float, metavar="SECONDS", help="Seconds until the key expires (default: never).")
        add_database_argument(parser)
        add_yes_argument(parser)

    def run(self, options: Options) -> None:
        """Convert and store the value. If the key exists, ask for confirmation first."""
        key = options["key"]
        type_name = options["type"]
        timeout = options["timeout"]
        try:
            value = TYPES[type_name](options["value"])
        except ValueError, KeyError:
            raise CommandError(f"{options['value']!r:.80} is not a valid {type_name}. Nothing was changed.") from None
        if timeout is not None and not 0 < timeout < 10**11:
            raise CommandError(f"--timeout must be a positive number of seconds, not {timeout}. Nothing was changed.")
        keys = keys_from(options, may_be_new=True)
        stored_key = keys.stored(key)
        encoded_value = keys.encode(value)
        existing = keys.get(key)
        if existing is not None:
            confirm(
                f"The value of {plain(key)} will be replaced: {existing.summary}, {existing.text(60)}",
                yes=options["yes"],
            )
        expire_ms = None if timeout is None else max(round(timeout * 1000), 1)
        # "always" stores the value whether or not the key exists.
        keys.target.engine.execute("set", keys.database, stored_key, encoded_value, expire_ms, "always")
        if options["json"]:
            self.write_json({"key": key, "replaced": existing is not None})
        else:
            self.stdout.write(f"{plain(key)} is {'replaced' if existing is not None else 'stored'}.")
