"""``manage.py keyspace_salvage``: copies the readable records of a refused or damaged folder into a new one."""

import os
from argparse import ArgumentParser
from collections.abc import Iterator
from dataclasses import asdict

from django_keyspace._utils.permissions import require_permission
from django_keyspace.backend.aliases import valid_configs
from django_keyspace.management.base import KeyspaceCommand, Options
from django_keyspace.node.state.data_folder import STORE_FOLDER
from django_keyspace.protocol.locations import find_folder
from django_keyspace.store.repair.salvage import Report, salvage
from django_keyspace.tools.output.tables import counted


class Command(KeyspaceCommand):
    """Salvages a store."""

    help = (
        "Copy the readable non-evictable records of a store that no longer opens into a new folder, and report what was saved. "
        "The old folder is not changed."
    )
    json_help = "Print the report as JSON."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's flags."""
        parser.add_argument(
            "folder", metavar="FOLDER", help="The LOCATION of an alias, or the --data of a single node."
        )
        parser.add_argument(
            "--to", metavar="NEW_FOLDER", required=True, help="Folder for the new store. It must be new or empty."
        )
        parser.add_argument(
            "--guess-databases",
            action="store_true",
            help="Also save records whose database is uncertain. Some may end up in another alias's database. Without this "
            "flag, if a power cut has mixed up several databases with non-evictable records, all of their records are "
            "left out, and the command fails if nothing remains. If the list of databases is lost, the command "
            "assumes database 0, or fails if the site uses another.",
        )

    def run(self, options: Options) -> None:
        """Copy the readable records into the new folder, and print the report."""
        source = find_folder(options["folder"])
        target = find_folder(options["to"])
        require_permission(source)
        # A node's data folder has its store in a subfolder.
        if os.path.isdir(os.path.join(source, STORE_FOLDER)):
            source = os.path.join(source, STORE_FOLDER)
        # If the store's list of databases is lost, database 0 is a safe guess only for a site that uses no other.
        only_database_0 = not any(config.database for config in valid_configs().values())
        report = salvage(source, target, guesses_databases=options["guess_databases"], only_database_0=only_database_0)
        if options["json"]:
            self.write_json({"folder": target, **asdict(report)})
        elif options["verbosity"]:
            self.stdout.write("\n".join(_report_sentences(report, source, target)))


def _report_sentences(report: Report, source: str, target: str) -> Iterator[str]:
    """Yield what was saved, what was left out, how far the copy can be trusted, and what to do next."""
    yield f"Saved {counted(report.records, 'record')} and {counted(report.model_records, 'record')} for models in {target}."
    if report.evictable:
        yield f"Left out {counted(report.evictable, 'record')} that may be evicted."
    if report.unattributed:
        yield f"Left out about {counted(report.unattributed, 'record')} that may belong to another key or database."
    if report.database_unknown:
        yield "Several databases share the damaged file. --guess-databases saves more, but may mix up their records."
    if report.database_assumed and report.records + report.model_records:
        yield "The list of databases is lost, so all records are in database 0. If there were several, they are mixed up."
    if report.unreadable:
        yield f"Could not read about {counted(report.unreadable, 'record')}, evictable ones included."
    if report.unlinked:
        yield f"Found {counted(report.unlinked, 'record')} only by searching the file. Deleted records may be among them."
    if report.from_checkpoint:
        yield "The copy is of the store's last checkpoint."
    if report.lacks_writes:
        yield "Writes of about the last second may be missing, if they had the durability 'interval'."
    if report.exact:
        yield "No damage was found: the copy is a consistent state of the store."
    else:
        yield "Records may be missing or outdated, and atomic blocks may be incomplete."
        yield "Check the data before you rely on it, and discard sessions: ended ones may be back."
    yield f"To use it, move {source} aside and put {target} in its place."
    if report.model_records and not report.exact:
        yield "Then repair the indexes: python manage.py keyspace_check_models --fix"
