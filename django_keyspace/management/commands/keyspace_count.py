"""``manage.py keyspace_count``: how many keys begin with a prefix."""

import json
from argparse import ArgumentParser

from django_keyspace.management.base import KeyspaceCommand, Options
from django_keyspace.tools.records.keys import add_database_argument, keys_from
from django_keyspace.tools.targets import add_target_arguments


class Command(KeyspaceCommand):
    """Counts keys."""

    help = "Print the number of keys with a prefix, or of all keys in the database. Model instances are not counted."
    example = "keyspace_count news:"

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        add_target_arguments(parser)
        parser.add_argument(
            "prefix", metavar="PREFIX", nargs="?", default="", help="The beginning of the keys (default: all keys)."
        )
        add_database_argument(parser)

    def run(self, options: Options) -> None:
        """Print the number of keys."""
        keys = keys_from(options)
        count = keys.count(options["prefix"])
        if not count and (hint := keys.spelling_hint(options["prefix"])):
            self.stderr.write(hint, str)
        self.stdout.write(json.dumps({"prefix": options["prefix"], "keys": count}) if options["json"] else str(count))
