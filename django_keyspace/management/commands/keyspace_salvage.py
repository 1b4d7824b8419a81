"""``manage.py keyspace_salvage``: copies the readable records of a refused or damaged folder into a new one."""

from __future__ import annotations

import os
from argparse import ArgumentParser
from collections.abc import Iterator
from dataclasses import asdict

from django_keyspace.locations import find_folder
from django_keyspace.management.base import KeyspaceCommand, Options
from django_keyspace.management.output.tables import counted
from django_keyspace.node.data_folder import STORE_FOLDER
from django_keyspace.store.files.salvage import Report, salvage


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

    def run(self, options: Options) -> None:
        """Salvage, and print the report."""
        source, target = find_folder(options["folder"]), find_folder(options["to"])
        if os.path.isdir(os.path.join(source, STORE_FOLDER)):
            source = os.path.join(source, STORE_FOLDER)
        report = salvage(source, target)
        if options["json"]:
            self.write_json({"folder": target, **asdict(report)})
        elif options["verbosity"]:
            self.stdout.write("\n".join(_sentences(report, source, target)))


def _sentences(report: Report, source: str, target: str) -> Iterator[str]:
    yield f"Saved {counted(report.records, 'record')} and {counted(report.model_records, 'record')} for models in {target}."
    if report.evictable:
        yield f"Left out {counted(report.evictable, 'record')} that may be evicted."
    if report.unreadable:
        yield f"Could not read about {counted(report.unreadable, 'record')}, evictable ones included."
    if report.unlinked:
        yield f"Found {counted(report.unlinked, 'record')} only by searching the file. Deleted records may be among them."
    if report.from_checkpoint:
        yield "The copy is of the store's last checkpoint. Writes of about the last second may be missing."
    if report.exact:
        yield "No damage was found: the copy is a consistent state of the store."
    else:
        yield "Records may be missing, outdated or, rarely, under the wrong key, and atomic blocks may be incomplete."
        yield "Check the data before you rely on it, and discard sessions."
    yield f"To use it, move {source} aside and put {target} in its place."
    if report.model_records and not report.exact:
        yield "Then repair the indexes: python manage.py keyspace_check_models --fix"
