"""``manage.py keyspace_dump_models``: the objects of key-value models as lines of JSON."""

from __future__ import annotations

import contextlib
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
from django_keyspace.management.output.files import copy_beside, create_beside, is_stream, writing
from django_keyspace.management.output.progress import Progress
from django_keyspace.management.output.tables import counted
from django_keyspace.management.transfer.earlier_dump import EarlierDump
from django_keyspace.management.transfer.only_copy import NEW, OLD, has_far_less, kept_sentence, moved_sentence


class Command(KeyspaceCommand):
    """Writes a line per object. The file appears only once it is complete."""

    help = (
        "Write the objects of key-value models as JSON lines, in Django's serialization convention. keyspace_load_models reads "
        "them. The site can keep running, but the dump is not a snapshot. If the store has been lost since the file "
        "was written, or a model has moved to another alias, the earlier dump is kept."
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
        output = options["output"]
        try:
            if output != "-" and os.path.exists(output) and not is_stream(output):
                self._protect(output, chosen, options)
            self._dump(chosen, output, options)
        except KeyspaceError as error:  # some, such as NoConnection, are OSErrors too
            raise CommandError(f"{error} The dump is not complete.") from error
        except OSError as error:
            raise CommandError(f"{output} cannot be written: {error}.") from error

    def _protect(self, output: str, chosen: list[Storage], options: Options) -> None:
        """Keep the earlier dump if it is of a store that was lost. Raises if the new one must not take its name."""
        earlier = EarlierDump(output, chosen, names_alias=bool(options["using"]))
        stores = earlier.new_stores
        doubtful = earlier.doubtful
        for store in stores:
            if store.never_held:
                if any(storage._run(storage.number_of_records()) for storage in chosen):
                    self._dump(chosen, create_beside(output, NEW), options)
                raise CommandError(
                    f"The store has never held objects of {', '.join(store.never_held)}, but {output} has some, so that file "
                    "was kept. Check LOCATION and the volume, or load the file. If the loss is intended, delete it."
                )
            if has_far_less(store.held, store.at_risk):
                self._dump(chosen, new := create_beside(output, NEW), options)
                raise CommandError(kept_sentence(store.name, "dump", output, new))
        if moved := earlier.moved:  # the name keeps a later move of another model from replacing this copy
            old = copy_beside(output, f".{moved[0].lower()}.prev")
            self.stderr.write(
                f"The earlier dump has objects of {', '.join(moved)} from another alias, so it was kept as {old}. "
                "Check that they were all copied before you delete it.",
                self.style.WARNING,
            )
        if stores:
            old = copy_beside(output, OLD)  # the file itself keeps its owner and links
            self.stderr.write(moved_sentence(stores[0].name, "dump", old), self.style.WARNING)
        elif doubtful:  # a mere doubt must not replace the dump of a store that was certainly lost
            old = copy_beside(output, ".prev")
            fewer = f"The store has far fewer objects of {', '.join(doubtful)} than the earlier dump"
            self.stderr.write(f"{fewer}, which was kept as {old}.", self.style.WARNING)

    def _dump(self, chosen: list[Storage], output: str, options: Options) -> None:
        number = 0
        quiet = options["verbosity"] < 1
        with self._writer(output) as write:
            for storage in chosen:
                total = storage._run(storage.number_of_records())
                with Progress(self.stderr, "Wrote", storage.meta.label, total=total, quiet=quiet) as bar:
                    for lines in dumped(storage):
                        if lines:
                            write("\n".join(lines) + "\n")
                        bar.advance(len(lines))
                    number += bar.done
        if not quiet and output != "-":
            self.stderr.write(f"Wrote {counted(number, 'object')} to {output}.", str)

    @contextlib.contextmanager
    def _writer(self, output: str) -> Iterator[Callable[[str], Any]]:
        if output == "-":
            yield lambda text: self.stdout.write(text, ending="")
            return
        with writing(output, syncs=True) as stream:
            yield stream.write
