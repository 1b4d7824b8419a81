"""Finds the objects of an earlier dump that came from another store than the present one.

Unlike a backup, a dump has no id of its store, so that it stays the same after a restore. A store is another one if it
is younger than the file, has never held the model, or has handed out fewer automatic ids. Without such ids, a
store that has far fewer objects may be another one too.

Objects of another alias or ``model_prefix`` never stop a dump, since several sites may be exported to one file in turn.
But their model may have moved without them.
"""

import contextlib
import json
import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from django.core.management.base import CommandError

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.kv.access.storage import Storage, storage_of
from django_keyspace.kv.upkeep.dump import origin_of
from django_keyspace.kv.writes.ids import raise_sequence
from django_keyspace.tools.cluster.node_client import ask_all
from django_keyspace.tools.targets import target_from
from django_keyspace.tools.transfer.model_loading import entries_of
from django_keyspace.tools.transfer.only_copy import has_far_less

_DOUBTFUL_MIN: Final = 10
"""A model with fewer objects often loses half of them in ordinary use."""


@dataclass(slots=True)
class NewStore:
    """A store that has taken the place of a dump's.

    Attributes:
        name: its location.
        held, at_risk: how many objects of the dump's models the store has, and how many the dump has.
        never_held: the labels of those models that the store has never held.
    """

    name: str
    held: int = 0
    at_risk: int = 0
    never_held: list[str] = field(default_factory=list)


class EarlierDump:
    """Compares a file with the present stores of some models.

    Arguments:
        names_alias: whether the command was given an alias, instead of using each model's own.

    Attributes:
        new_stores: the stores that the dump was not made from.
        doubtful: the labels of models where that is in doubt.
        moved: the labels of models that now have another alias.
    """

    def __init__(self, path: str, storages: Sequence[Storage], *, names_alias: bool) -> None:
        """Read the dump, and sort its models into the attributes. Models that the dump lacks are ignored."""
        dumped_counts, last_ids, first_lines = _read_dump(path)
        # A model's origin is its alias and model_prefix. Where that is unchanged, the store may have been replaced.
        same_origin = [
            storage
            for storage in storages
            if _is_dumped_with_same_origin(storage, first_lines.get(storage.meta.label_lower))
        ]
        self.new_stores, self.doubtful = _find_new_stores(path, same_origin, dumped_counts, last_ids)
        self.moved: list[str] = []
        # Where it has changed, the model may have moved without its objects.
        for storage in storages:
            meta = storage.meta
            if storage in same_origin or not (dumped_objects := dumped_counts[meta.label_lower]):
                continue
            dumped_alias = str(first_lines[meta.label_lower].get("alias"))
            # With an explicit alias, the file may be another site's export, so a different origin alone proves nothing.
            if dumped_alias == storage.alias:  # only the model_prefix differs
                if not names_alias and has_far_less(
                    storage._run(storage.committed.number_of_records()), dumped_objects
                ):
                    self.doubtful.append(meta.label)
            elif not names_alias or _seems_moved_from(dumped_alias, storage, dumped_objects):
                self.moved.append(meta.label)


def _seems_moved_from(dumped_alias: str, storage: Storage, dumped_objects: int) -> bool:
    """Return whether a model seems to have moved away from the alias in its dump. Otherwise, that is another site's."""
    if storage.alias != storage.meta.using:
        return False
    if dumped_alias == "default" and has_far_less(storage._run(storage.committed.number_of_records()), dumped_objects):
        return True  # a model without Meta.using lives there
    return has_far_less(_count_objects_in(dumped_alias, storage), dumped_objects)


def _count_objects_in(alias: str, storage: Storage) -> int:
    """Return how many objects of a storage's model another alias has; 0 if that alias cannot be read."""
    try:
        target_from({"using": alias})  # raises instead of creating a missing folder
        other = storage_of(storage.model, alias)
        return int(other._run(other.committed.number_of_records()))
    except KeyspaceError, CommandError:
        return 0


def _find_new_stores(
    path: str, storages: Sequence[Storage], dumped_counts: Counter[str], dumped_last_ids: Counter[str]
) -> tuple[list[NewStore], list[str]]:
    """Return the stores that the dump at a path was not made from, and the labels of the models where that is in doubt.

    Arguments:
        storages: each gives access to the objects of one model in one alias.
        dumped_counts, dumped_last_ids: each model's number of objects and last automatic id in the dump, by label.
    """
    location_and_creation = {alias: _name_and_creation(alias) for alias in {storage.alias for storage in storages}}
    new_stores: dict[str, NewStore] = {}
    doubtful = []
    for storage in storages:
        label = storage.meta.label_lower
        location, created_ms = location_and_creation[storage.alias]
        stored_count = storage._run(storage.committed.number_of_records())
        # A store keeps a model's schema after the last object has been deleted.
        has_never_held = not stored_count and not _has_schema(storage)
        # Raising the sequence to 0 changes nothing, and returns its current value.
        has_fewer_ids = (
            storage.meta.auto_field is not None and storage._run(raise_sequence(storage, 0)) < dumped_last_ids[label]
        )
        # The third sign is that the store was created after the dump was written.
        if has_never_held or has_fewer_ids or created_ms > os.path.getmtime(path) * 1000:
            store = new_stores.setdefault(location, NewStore(location))
            store.held += stored_count
            store.at_risk += dumped_counts[label]
            store.never_held += [storage.meta.label] if has_never_held else []
        elif storage.meta.auto_field is None:
            # Without a sequence to compare, only a loss of many objects hints at a new store.
            dumped_objects = dumped_counts[label]
            if dumped_objects >= _DOUBTFUL_MIN and has_far_less(stored_count, dumped_objects):
                doubtful.append(storage.meta.label)
    return list(new_stores.values()), doubtful


def _has_schema(storage: Storage) -> bool:
    """Return whether a store has ever held a model."""
    records, _ = storage._run(storage.schema.read())
    return any(records)


def _is_dumped_with_same_origin(storage: Storage, first_line: dict[str, Any] | None) -> bool:
    """Return whether a model is in the dump, with no other origin in its first line. Formats 1 and 2 name none."""
    if first_line is None:
        return False
    origin = origin_of(storage)
    return all(first_line[name] == value for name, value in origin.items() if name in first_line)


def _read_dump(path: str) -> tuple[Counter[str], Counter[str], dict[str, dict[str, Any]]]:
    """Return each model's number of objects, last automatic id and first line in a dump, by its label in lower case.

    The file may be damaged, or no dump at all, so whatever cannot be understood is skipped.
    """
    first_lines: dict[str, dict[str, Any]] = {}
    counts = Counter[str]()
    last_ids = dict[str, int]()
    last_integer_pks = dict[str, int]()
    with open(path, "rb") as stream, contextlib.suppress(KeyspaceError):
        for _, _, content in entries_of(stream):
            with contextlib.suppress(ValueError, LookupError, TypeError, RecursionError):
                line = json.loads(content) if isinstance(content, bytes) else content
                counts[line["model"]] += 1
                first_lines.setdefault(line["model"], line)
                if "last_id" in line:
                    last_ids[line["model"]] = int(line["last_id"])
                if isinstance(line["pk"], int):  # format 1 has no last_id
                    last_integer_pks[line["model"]] = line["pk"]
    # A model's last integer primary key stands in where the dump has no last_id for it.
    return counts, Counter(last_integer_pks | last_ids), first_lines


def _name_and_creation(alias: str) -> tuple[str, int]:
    """Return a store's location, and when it was created; 0 if unknown. A cluster is as old as its oldest member."""
    target = target_from({"using": alias}, may_be_new=True)
    if target.nodes is None:
        target.status()  # opens the store
        return target.name, target.store.folder.state.created_ms if target.store else 0
    stores = [status["store"] for status in ask_all(target.nodes).statuses if status["store"]]
    return target.name, min((store.get("created_ms", 0) for store in stores), default=0)
