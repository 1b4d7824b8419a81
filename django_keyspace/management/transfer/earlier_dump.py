"""Finds the objects of an earlier dump that came from another store than the present one.

Unlike a backup, a dump has no id of its store, so that it stays the same after a restore. A store is another one if it
is younger than the file, has never held the model, or has handed out fewer automatic ids. Without such ids, a
store that has far fewer objects may be another one too.

Objects of another alias or ``model_prefix`` never stop a dump, since several sites may be exported to one file in turn.
But their model may have moved without them.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from django.core.management.base import CommandError

from django_keyspace.exceptions import KeyspaceError
from django_keyspace.kv.dump import origin_of
from django_keyspace.kv.persistence.storage import Storage, storage_of
from django_keyspace.management.cluster.node_client import ask_all
from django_keyspace.management.targets import target_from
from django_keyspace.management.transfer.model_loading import entries_of
from django_keyspace.management.transfer.only_copy import has_far_less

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
        counts, last_ids, first_lines = _contents(path)
        same = [storage for storage in storages if _may_be_from(storage, first_lines.get(storage.meta.label_lower))]
        self.new_stores, self.doubtful = _new_stores(path, same, counts, last_ids)
        self.moved: list[str] = []
        for storage in storages:
            meta = storage.meta
            if storage in same or not (count := counts[meta.label_lower]):
                continue
            alias = str(first_lines[meta.label_lower].get("alias"))
            if alias == storage.alias:  # only the model_prefix differs
                if not names_alias and has_far_less(storage._run(storage.number_of_records()), count):
                    self.doubtful.append(meta.label)
            elif not names_alias or _has_left(alias, storage, count):
                self.moved.append(meta.label)


def _has_left(alias: str, storage: Storage, count: int) -> bool:
    """Return whether a model seems to have left an alias that had ``count`` objects. Otherwise, that is another site's."""
    if storage.alias != storage.meta.using:
        return False
    if alias == "default" and has_far_less(storage._run(storage.number_of_records()), count):
        return True  # a model without Meta.using lives there
    return has_far_less(_held_in(alias, storage), count)


def _held_in(alias: str, storage: Storage) -> int:
    """Return how many objects of a storage's model another alias has; 0 if that alias cannot be read."""
    try:
        target_from({"using": alias})  # raises instead of creating a missing folder
        other = storage_of(storage.model, alias)
        return int(other._run(other.number_of_records()))
    except (KeyspaceError, CommandError):
        return 0


def _new_stores(
    path: str, storages: Sequence[Storage], counts: Counter[str], last_ids: Counter[str]
) -> tuple[list[NewStore], list[str]]:
    stores = {alias: _name_and_creation(alias) for alias in {storage.alias for storage in storages}}
    found: dict[str, NewStore] = {}
    doubtful = []
    for storage in storages:
        label = storage.meta.label_lower
        name, created_ms = stores[storage.alias]
        held = storage._run(storage.number_of_records())
        is_unknown = not held and not _has_schema(storage)
        is_behind = storage.meta.auto_field is not None and storage._run(storage.raise_sequence(0)) < last_ids[label]
        if is_unknown or is_behind or created_ms > os.path.getmtime(path) * 1000:
            store = found.setdefault(name, NewStore(name))
            store.held += held
            store.at_risk += counts[label]
            store.never_held += [storage.meta.label] if is_unknown else []
        elif storage.meta.auto_field is None:
            # Without a sequence to compare, only a loss of many objects hints at a new store.
            dumped = counts[label]
            if dumped >= _DOUBTFUL_MIN and has_far_less(held, dumped):
                doubtful.append(storage.meta.label)
    return list(found.values()), doubtful


def _has_schema(storage: Storage) -> bool:
    """Return whether a store has ever held a model."""
    records, _ = storage._run(storage.schema.read())
    return any(records)


def _may_be_from(storage: Storage, line: dict[str, Any] | None) -> bool:
    """Return whether a model has a first line, and that line names no other origin. Before format 3, it names none."""
    if line is None:
        return False
    origin = origin_of(storage)
    return all(line[name] == ours for name, ours in origin.items() if name in line)


def _contents(path: str) -> tuple[Counter[str], Counter[str], dict[str, dict[str, Any]]]:
    """Return each model's number of objects, last automatic id and first line, as far as the file is a dump."""
    first_lines: dict[str, dict[str, Any]] = {}
    counts = Counter[str]()
    last_ids = dict[str, int]()
    last_keys = dict[str, int]()
    with open(path, "rb") as stream, contextlib.suppress(KeyspaceError):
        for _, _, content in entries_of(stream):
            with contextlib.suppress(ValueError, LookupError, TypeError, RecursionError):
                parts = json.loads(content) if isinstance(content, bytes) else content
                counts[parts["model"]] += 1
                first_lines.setdefault(parts["model"], parts)
                if "last_id" in parts:
                    last_ids[parts["model"]] = int(parts["last_id"])
                if isinstance(parts["pk"], int):  # format 1 has no last_id
                    last_keys[parts["model"]] = parts["pk"]
    return counts, Counter(last_keys | last_ids), first_lines


def _name_and_creation(alias: str) -> tuple[str, int]:
    """Return a store's location, and when it was created; 0 if unknown. A cluster is as old as its oldest member."""
    target = target_from({"using": alias}, may_be_new=True)
    if target.nodes is None:
        target.status()  # opens the store
        return target.name, target.store.folder.state.created_ms if target.store else 0
    stores = [status["store"] for status in ask_all(target.nodes).statuses if status["store"]]
    return target.name, min((store.get("created_ms", 0) for store in stores), default=0)
