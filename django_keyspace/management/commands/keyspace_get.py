"""``manage.py keyspace_get``: one record, with its type, size and time left."""

from argparse import ArgumentParser

from django.core.management.base import CommandError

from django_keyspace.management.base import KeyspaceCommand, Options
from django_keyspace.tools.output.tables import plain
from django_keyspace.tools.records.keys import add_database_argument, keys_from
from django_keyspace.tools.targets import add_target_arguments


class Command(KeyspaceCommand):
    """Reads one key."""

    help = (
        "Show a record's type, size, expiry and value. With --location, give the key as it is stored, such as "
        ":1:news. Exits with code 1 if the key does not exist. For a collection, it shows the length and the first "
        "100 members. Pickles are not loaded with --location, because only the site can check their signatures."
    )
    example = "keyspace_get news:1"

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        add_target_arguments(parser)
        parser.add_argument("key", metavar="KEY", help="The key. With --location, as it is stored, such as :1:news.")
        add_database_argument(parser)

    def run(self, options: Options) -> None:
        """Read the key, and print its record."""
        key = options["key"]
        keys = keys_from(options)
        record = keys.get(key)
        if record is None:
            raise CommandError(f"There is no key {key!r}. {keys.spelling_hint(key)}".rstrip())
        if options["json"]:
            self.write_json({"key": key, **record.as_json()})
            return
        self.stdout.write(f"{plain(key)}: {record.summary}")
        lines = record.value.split("\n") if isinstance(record.value, str) else [record.text()]
        for line in lines:
            self.stdout.write(plain(line))
