"""``manage.py keyspace_dump_models``: the objects of key-value models as lines of JSON."""

from __future__ import annotations

import contextlib
import json
import os
from argparse import ArgumentParser
from collections.abc import Callable, Iterator
from typing import Any

from django.core.management.base import CommandError

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.kv.dump import dumped
from django_keyspace.kv.persistence.storage import Storage
from django_keyspace.management.base import KeyspaceCommand, Options
from django_keyspace.management.models import storages
from django_keyspace.management.output.files import writing
from django_keyspace.management.output.progress import Progress


class Command(KeyspaceCommand):
    """Writes a line per object. The file appears only once it is complete."""

    help = (
        "Write the objects of key-value models as JSON lines, in Django's serialization convention. keyspace_load_models reads "
        "them. The site can keep running, but the dump is not a snapshot."
    )
    json_help = None
    requires_system_checks = "__all__"

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the command's arguments."""
        parser.add_argument("models", nargs="*", metavar="app.Model", help="Models or apps (default: all models).")
        parser.add_argument("--using", "--alias", metavar="ALIAS", help="Alias in CACHES (default: each model's own).")
        parser.add_argument(
            "--output", "-o", metavar="FILE", default="-", help="File to write, or - for standard output (default: -)."
        )

    def run(self, options: Options) -> None:
        """Dump each model."""
        chosen = storages(options["models"], options["using"])
        number = 0
        try:
            with self._writer(options["output"]) as write:
                for storage in chosen:
                    total = storage._run(storage.number_of_records())
                    if not total:
                        _keep_only_copy(storage, options["output"])
                    with Progress(
                        self.stderr, "Wrote", storage.meta.label, total=total, quiet=options["verbosity"] < 1
                    ) as bar:
                        for lines in dumped(storage):
                            if lines:
                                write("\n".join(lines) + "\n")
                            bar.advance(len(lines))
                        number += bar.done
        except OSError as error:
            raise CommandError(f"{options['output']} cannot be written: {error}.") from error
        except KeyspaceError as error:
            raise CommandError(f"{error} The dump is not complete.") from error
        if options["verbosity"] >= 1 and options["output"] != "-":
            self.stderr.write(f"Wrote {number:,} objects to {options['output']}.", str)

    @contextlib.contextmanager
    def _writer(self, output: str) -> Iterator[Callable[[str], Any]]:
        if output == "-":
            yield lambda text: self.stdout.write(text, ending="")
            return
        with writing(output) as stream:
            yield stream.write


def _keep_only_copy(storage: Storage, output: str) -> None:
    """Refuse to replace a dump that has objects of a model which the store has never held, since that store is a new one."""
    definition, _ = storage._run(storage.schema.read())
    if any(definition) or output == "-" or not os.path.isfile(output):
        return
    head = json.dumps({"model": storage.meta.label_lower}, ensure_ascii=False).removesuffix("}").encode()
    with open(output, "rb") as earlier:
        if any(line.startswith(head) for line in earlier):
            raise CommandError(
                f"The store has never held objects of {storage.meta.label}, but {output} has some, so that file was kept. "
                "Check LOCATION and the volume, or load the file. If the loss is intended, delete it."
            )
