"""``manage.py keyspace_resign``: re-signs records after ``SECRET_KEY`` has been rotated."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from django_keyspace.aliases import keyspace_aliases
from django_keyspace.exceptions import KeyspaceError
from django_keyspace.management.output.tables import counted
from django_keyspace.management.signatures import UNKNOWN_KEY_REMEDY, resign


class Command(BaseCommand):
    """Re-signs the records of all aliases, or of one."""

    help = (
        "Re-sign records that depend on SECRET_KEY_FALLBACKS with the current SECRET_KEY. Run it once every process uses "
        "the new key, before you remove the old one. Values and timeouts do not change, and the site can keep writing."
    )
    requires_system_checks = []

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        parser.epilog = "Example: manage.py keyspace_resign --dry-run"
        flag = parser.add_argument
        flag("--alias", "--using", dest="using", metavar="ALIAS", help="Re-sign only this alias (default: all).")
        flag("--dry-run", action="store_true", help="Count the records without changing them.")
        flag("--json", action="store_true", help="Print the result as JSON.")

    def handle(self, *args: Any, **options: Any) -> None:
        """Re-sign, and fail if an alias is unreachable or has records that no key verifies."""
        results, problems = {}, []
        for alias in [options["using"]] if options["using"] else keyspace_aliases() or ["default"]:
            try:
                counts = resign(alias, dry_run=options["dry_run"])
            except (KeyspaceError, CommandError) as error:
                problems.append(f"The alias {alias!r} was not re-signed, so keep the old key. {error}")
                continue
            results[alias] = {"records": counts.fallback, "unknown": counts.unknown}
            if options["verbosity"] and not options["json"]:
                done = "would be re-signed" if options["dry_run"] else "re-signed"
                self.stdout.write(f"{alias}: {counted(counts.fallback, 'record')} {done}.")
            if counts.unknown:
                problems.append(f"{counts.unknown_sentence(alias)} {UNKNOWN_KEY_REMEDY}")
        if options["json"]:
            self.stdout.write(json.dumps(results, indent=2))
        if problems:
            raise CommandError("\n".join(problems))
