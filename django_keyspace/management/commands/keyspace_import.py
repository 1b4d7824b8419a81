"""``manage.py keyspace_import``: imports from a running Redis, memcached, Kyoto Tycoon or Tokyo Tyrant."""

from __future__ import annotations

import itertools
import sys
from argparse import ArgumentParser
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from django.core.management import call_command
from django.core.management.base import CommandError

from django_keyspace._utils.quoting import printable, without_passwords
from django_keyspace.aliases import keyspace_cache
from django_keyspace.exceptions import ConfigurationError, KeyspaceError
from django_keyspace.locations import holds_store, parse_store_location
from django_keyspace.management.base import KeyspaceCommand, Options
from django_keyspace.management.importers.sources import Page, Source, open_source
from django_keyspace.management.importers.values import PICKLED, VALUES
from django_keyspace.management.importers.writer import Importer, ImportOptions, common_head
from django_keyspace.management.output.progress import Progress
from django_keyspace.management.output.tables import counted
from django_keyspace.management.transfer.resume_files import NoteFile
from django_keyspace.protocol.addresses import is_remote

_FLAGS: Final = {
    "strip": "--strip",
    "key_version": "--key-version",
    "raw": "--raw",
    "values": "--values",
    "alias": "--alias",
}
"""The flags that must not change when an import resumes, by their names in a mark."""


class Command(KeyspaceCommand):
    """Imports page by page, and saves the resume mark after each page."""

    help = (
        "Import records from a running server into a cache alias: redis://host:6379/0, rediss://..., "
        "memcached://host:11211, kyoto://host:1978/0 or tokyo://host:1978. The source is not changed. A "
        "django-keyspace folder or node is copied as by keyspace_copy."
    )
    json_help = None
    requires_system_checks = "__all__"

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        flag = parser.add_argument
        flag("source", help="URL of the server to read.")
        flag("--alias", "--using", default="default", help="Alias in CACHES to write to (default: default).")
        flag(
            "--raw",
            action="store_true",
            help="Store keys without the alias's prefix and version, as non-evictable records for the Keyspace and Kyoto "
            "clients.",
        )
        flag("--key-version", type=int, metavar="N", help="Version of the alias's keys (default: the alias's).")
        flag(
            "--strip",
            metavar="PREFIX",
            help="Import only keys with this prefix, and remove it. Without this flag, the command detects Django's "
            "prefix and asks.",
        )
        flag(
            "--values",
            choices=sorted(VALUES),
            default="auto",
            help="How to decode values. auto recognizes integers, text, bytes and the formats of Django's backends.",
        )
        flag(
            "--trust-pickles",
            action="store_true",
            help="Load pickled values instead of skipping them, and sign them with SECRET_KEY. Anyone who can write to "
            "the source can then run code here.",
        )
        flag("--keep-existing", action="store_true", help="Skip keys that exist in the alias.")
        flag("--mark", metavar="FILE", help="Save progress in this file, and resume from it.")
        flag("--dry-run", action="store_true", help="Read and count everything, write nothing.")
        flag("--no-input", "--noinput", action="store_false", dest="interactive", help="Do not prompt for input.")

    def run(self, options: Options) -> None:
        """Import, and say what was imported and what was not."""
        if _is_own_store(options["source"]):
            self._copy(options)
            return
        cache = keyspace_cache(options["alias"])
        source = open_source(options["source"])
        importer = None
        try:
            for warning in source.warnings():
                self.stderr.write(warning, self.style.WARNING)
            marks = _Mark(source, options)
            if marks.says:
                self.stderr.write(marks.says, str)
            pages, choices = self._choices(source.pages(marks.last), marks, options)
            importer = Importer(cache, choices)
            self._import(source, pages, importer, marks, options)
            self._report(importer, options)
        except KeyspaceError as error:
            done = importer.imported if importer else 0
            raise CommandError(f"{printable(error)}\nImported before that: {counted(done, 'record')}.") from error
        finally:
            source.close()

    def _choices(self, pages: Iterator[Page], marks: _Mark, options: Options) -> tuple[Iterator[Page], ImportOptions]:
        """Return the pages and the import options. Asks the user about a prefix that most keys have."""
        choices = ImportOptions(
            strip=marks.strip,
            key_version=options["key_version"],
            raw=options["raw"],
            values=options["values"],
            trusts_pickles=options["trust_pickles"],
            keeps_existing=options["keep_existing"],
            dry_run=options["dry_run"],
        )
        if options["strip"] is not None or options["raw"] or marks.last is not None:
            return pages, choices
        first = next(pages, None)
        if first is None:
            return pages, choices
        head = common_head(row.key for row in first.rows)
        if head and self._takes_off(head, options["interactive"]):
            choices = replace(choices, strip=head)
            marks.strip = head
        return itertools.chain([first], pages), choices

    def _takes_off(self, head: str, interactive: bool) -> bool:
        what = f"The keys begin with {head!r}, as Django's cache backends write them."
        if not interactive or sys.stdin is None or not sys.stdin.isatty():
            self.stderr.write(f"{what} The prefix is kept. To remove it, use --strip {head!r}.", str)
            return False
        self.stderr.write(f"{what} Remove the prefix, so that this site finds them? [Y/n] ", str, ending="")
        self.stderr.flush()
        return input().strip().lower() in ("", "y", "yes")

    def _import(
        self, source: Source, pages: Iterator[Page], importer: Importer, marks: _Mark, options: Options
    ) -> None:
        total = source.total()
        quiet = options["verbosity"] < 1
        with Progress(self.stderr, "Read", "keys", total=total, done=marks.done, quiet=quiet) as progress:
            for page in pages:
                importer.add(page)
                progress.advance(page.examined)
                if not options["dry_run"]:
                    marks.note(page.mark, progress.done)

    def _report(self, importer: Importer, options: Options) -> None:
        gone, is_exact = (0, True) if options["dry_run"] else importer.gone()
        verb = "Would import" if options["dry_run"] else "Imported"
        about = "" if is_exact else "about "
        self.stdout.write(self.style.SUCCESS(f"{verb} {about}{counted(importer.imported - gone, 'record')}."))
        if gone:
            self.stdout.write(
                f"Left out {about}{gone:,}: evicted, because the store is full. Raise max_bytes, and import again."
            )
        for reason, number in sorted((+importer.left_out).items()):
            self.stdout.write(f"Left out {number:,}: {reason}.")
        for line in importer.named:
            self.stdout.write(f"  {printable(line, 400)}")
        unnamed = importer.left_out["refused"] + importer.left_out[PICKLED] - len(importer.named)
        if unnamed > 0:
            self.stdout.write(f"  and {unnamed:,} more")

    def _copy(self, options: Options) -> None:
        """Delegate to the command that copies between stores of this package."""
        for name in ("strip", "key_version", "raw", "trust_pickles", "dry_run"):
            if options[name]:
                raise CommandError(
                    f"--{name.replace('_', '-')} does not apply to a django-keyspace source, whose records are copied "
                    "unchanged. See keyspace_copy."
                )
        cache = keyspace_cache(options["alias"])
        database = parse_store_location(options["source"]).database or 0
        call_command(
            "keyspace_copy",
            options["source"],
            options["alias"],
            database=database,
            to_database=cache._database,
            keep_existing=options["keep_existing"],
            mark=options["mark"],
            yes=True,
            verbosity=options["verbosity"],
            stdout=self.stdout,
            stderr=self.stderr,
        )


def _is_own_store(source: str) -> bool:
    """Return whether the source is a django-keyspace node, or a folder that holds a store."""
    try:
        return is_remote(source) or holds_store(parse_store_location(source).location)
    except ConfigurationError:  # the URL of another server
        return False


class _Mark:
    """The progress of an import, in the file of ``--mark``.

    Attributes:
        last: where the source resumes; None at the beginning.
        done: how many keys were read before.
        strip: the prefix to remove from keys.
        says: a message about the mark for the user.
    """

    def __init__(self, source: Source, options: Options) -> None:
        self._notes = NoteFile(options["mark"], "an import")
        self._source = without_passwords(options["source"].strip()).replace("***@", "")
        self._server = source.identity() if self._notes else None
        self._options = options
        self.last: str | None = None
        self.done, self.strip, self.says = 0, options["strip"] or "", ""
        noted = self._notes.read()
        if noted is not None:
            self._resume_from(noted)

    def _choices(self) -> dict[str, Any]:
        return {name: self._options[name] for name in _FLAGS} | {"strip": self.strip}

    def _resume_from(self, noted: dict[str, Any]) -> None:
        try:
            from_source, last, done = noted["source"], str(noted["mark"]), int(noted["done"])
        except (ValueError, KeyError, TypeError) as error:
            raise self._notes.refusal(error) from error
        remedy = "Nothing was imported. Name another file, or delete it to start over."
        if from_source != self._source:
            raise CommandError(f"{self._notes.path} belongs to an import from {from_source}. {remedy}")
        if self._options["strip"] is None:
            self.strip = noted.get("strip", "")
        for name, value in self._choices().items():
            if noted.get(name, value) != value:
                raise CommandError(
                    f"{self._notes.path} belongs to an import with {_FLAGS[name]} {noted[name]!r}, not {value!r}. {remedy}"
                )
        if self._server is None or noted.get("server", "keys") != self._server:
            self.says = "The server has restarted and lists its keys in a different order, so the import starts over."
            return
        self.last, self.done = last, done
        self.says = f"Resuming after the first {done:,} keys, from {self._notes.path}."

    def note(self, mark: str | None, done: int) -> None:
        """Save the progress. After the last page, the file is deleted."""
        if mark is None:
            self._notes.remove()
        elif self._notes:
            self._notes.write(
                {"source": self._source, "server": self._server, "mark": mark, "done": done, **self._choices()}
            )
