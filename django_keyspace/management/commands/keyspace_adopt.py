"""``manage.py keyspace_adopt``: accepts the store that a durable alias reaches now as the site's own."""

from argparse import ArgumentParser

from django.core.management.base import CommandError

from django_keyspace.backend.aliases import alias_config, pairing_of
from django_keyspace.management.base import KeyspaceCommand, Options
from django_keyspace.management.confirmation import add_yes_argument, confirm
from django_keyspace.tools.output.tables import counted, plain
from django_keyspace.tools.targets import UnusedStore, target_from


class Command(KeyspaceCommand):
    """Ends the refusal of a store, without restoring anything."""

    help = (
        "Accept the store of a durable alias as it is, although the site has used another one, or has moved out of its "
        "folder. No record is changed. If the former store's data is needed, use keyspace_restore instead: an empty "
        "store issues the same ids and numbers again."
    )
    example = "keyspace_adopt records"

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        parser.add_argument("alias", metavar="ALIAS", help="A durable alias in CACHES.")
        add_yes_argument(parser)

    def run(self, options: Options) -> None:
        """Describe the store, ask for confirmation, and adopt it."""
        alias = options["alias"]
        location = alias_config(alias).location
        pairing = pairing_of(alias)
        if pairing is None or pairing.site is None:
            raise CommandError(
                f"The alias {alias!r} accepts any store, because it is not durable or has pair_with_sql off. There is "
                "nothing to adopt."
            )
        record_count = _count_records(alias)
        confirm(
            f"The alias {alias!r} will use the store at {plain(location)}, which has {counted(record_count, 'record')}. "
            "The site will carry on without whatever is only in its former store.",
            yes=options["yes"],
        )
        is_recorded = pairing.adopt(pairing.site)
        if options["json"]:
            self.write_json({"alias": alias, "location": location, "records": record_count, "in_sql": is_recorded})
        elif options["verbosity"]:
            self.stdout.write(f"The alias {alias!r} now uses the store at {plain(location)}.")


def _count_records(alias: str) -> int:
    try:
        target = target_from({"using": alias})
    except UnusedStore:
        return 0
    return target.record_counts()[target.database]
